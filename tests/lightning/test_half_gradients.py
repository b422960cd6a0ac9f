"""A step with 16-bit gradients makes no float32 copy of a gradient. One rank shows that, within this process."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from byzflow_lightning import RobustReducer
from byzflow_lightning.virtual_workers.worker_step import compute_gradients
from tests.allocations import measure_largest_allocation

PARAMETER_COUNT = 1 << 20
pytestmark = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])


class DotProductModule(nn.Module):
    """Has D parameters, whose gradient is the input."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(PARAMETER_COUNT, dtype=dtype))

    def forward(self, x: Tensor) -> Tensor:
        return (self.weight * x).sum()


@pytest.mark.sweep(quick=1)
@pytest.mark.usefixtures("single_rank_group")
@pytest.mark.parametrize("overlap", [True, False])
def test_a_step_of_ddp_widens_no_gradient(dtype: torch.dtype, overlap: bool) -> None:
    model, x = DistributedDataParallel(DotProductModule(dtype)), torch.randn(PARAMETER_COUNT).to(dtype)
    optimizer, reducer = torch.optim.SGD(model.parameters(), lr=0.1), RobustReducer("median", f=0)
    reducer.attach(model, overlap=overlap)

    def take_step() -> None:
        optimizer.zero_grad()
        model(x).backward()
        model(x).backward()  # adds to the aggregate of the first pass
        reducer.reduce(optimizer)

    take_step()
    take_step()  # DDP builds its buckets again
    assert measure_largest_allocation(take_step) < 1.1 * x.nbytes
    assert torch.equal(model.module.weight.grad, 2 * x)


def test_virtual_workers_widen_gradients_only_to_remove_a_loss_scale(dtype: torch.dtype) -> None:
    model, x = DotProductModule(dtype), torch.full((PARAMETER_COUNT,), 2.0**-10, dtype=dtype)
    plain = compute_gradients(model(x), {"weight": model.weight})["weight"]
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    unscaled = compute_gradients(model(x), {"weight": model.weight}, scaler)["weight"]
    assert plain is not None
    assert unscaled is not None
    assert (plain.dtype, unscaled.dtype) == (dtype, torch.float32)
    assert torch.equal(plain.float(), unscaled)
