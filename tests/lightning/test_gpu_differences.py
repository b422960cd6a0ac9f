"""Stand-ins for what only CUDA does: copies that ignore the targets' dtypes, and kernels that round differently."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.engine.passes.with_triton import cuda
from byzflow_lightning import RobustReducer
from tests.lightning.shared_ranks import call_on_ranks


@pytest.mark.usefixtures("single_rank_group")
def test_each_bulk_copy_has_targets_of_one_dtype(monkeypatch):
    dtypes = []

    def copy_and_record(targets, sources, copy=torch._foreach_copy_):
        dtypes.append({target.dtype for target in targets})
        copy(targets, sources)

    class MixedModel(nn.Module):
        def __init__(self):
            super().__init__()
            self.weights = nn.ParameterList(torch.ones(2, dtype=dtype) for dtype in (torch.bfloat16, torch.float32) * 2)

        def forward(self):
            return sum(k * weight.sum() for k, weight in enumerate(self.weights))

    monkeypatch.setattr(torch, "_foreach_copy_", copy_and_record)
    model = DistributedDataParallel(MixedModel())
    RobustReducer("mean").attach(model)
    model().backward()
    assert [weight.grad.tolist() for weight in model.parameters()] == [[k, k] for k in range(4)]
    assert {torch.bfloat16} in dtypes
    assert all(len(group) == 1 for group in dtypes)


def attach_and_name_kernels(trust, versions):
    """Return each rank's kernels after the start. A rank without a version fails to compile them in the trial."""
    version = versions[dist.get_rank()]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cuda, "status", cuda.KernelStatus(checked={"a variant"}))
        patch.setattr(cuda, "DEVICE_TYPES", ("cpu",))
        patch.setattr(cuda, "_get_triton_version", lambda: version)
        patch.delenv("BYZFLOW_KERNELS", raising=False)
        reducer = RobustReducer("median", f=1, trust=trust)
        aggregate = reducer._aggregate_rows

        def aggregate_and_compile(*args, **kwargs):
            cuda.status.failure = "" if version else "no C compiler"
            return aggregate(*args, **kwargs)

        patch.setattr(reducer, "_aggregate_rows", aggregate_and_compile)
        reducer.attach(DistributedDataParallel(nn.Linear(2, 1)))
        names = [None] * len(versions)
        dist.all_gather_object(names, cuda.name_kernels(torch.device("cpu")))
        return names


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trust", "versions", "expected"),
    [
        ("gather", ["3.7", "3.7", "3.7"], ["Triton 3.7"] * 3),
        ("gather", ["3.7", "3.7", ""], ["torch"] * 3),
        ("gather", ["3.7", "3.8", "3.7"], ["torch"] * 3),
        ("shard", ["3.7", "3.7", ""], ["Triton 3.7", "Triton 3.7", "torch"]),
    ],
)
def test_ranks_that_each_aggregate_everything_use_the_same_kernels(trust, versions, expected):
    assert call_on_ranks(3, attach_and_name_kernels, trust, versions) == expected
