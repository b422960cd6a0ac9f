"""Run by two ranks: virtual workers on each rank, compared with plain DDP."""

import json
import os
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import VirtualWorkers
from tests.lightning.small_models import (
    fit_module,
    make_module,
    make_network,
    make_samples,
    measure_weight_gap,
    silence_lightning,
)

RANKS, WORKERS, BATCH = 2, 3, 6


def make_rank_loader(rank: int) -> DataLoader[Any]:
    """This rank's part of each batch of RANKS * BATCH."""
    x, y = make_samples()
    indices = torch.arange(len(y)).view(-1, RANKS, BATCH)[:, rank].flatten()
    return DataLoader(TensorDataset(x[indices], y[indices]), BATCH)


class NetWithUnusedLayer(nn.Sequential):
    """With a layer that nothing goes through."""

    def __init__(self) -> None:
        super().__init__(*make_network())
        torch.manual_seed(3)
        self.spare = nn.Linear(2, 2)

    def forward(self, x: Any) -> Any:
        return self[2](self[1](self[0](x)))


def measure_replica_gap(module: Any) -> float:
    """How far the replicas are apart."""
    own_weights = torch.cat([weights.detach().flatten() for weights in module.parameters()])
    replicas = [torch.empty_like(own_weights) for _ in range(RANKS)]
    dist.all_gather(replicas, own_weights)
    return max(float((weights - replicas[0]).abs().max()) for weights in replicas)


def main(arguments: list[str]) -> None:
    """Write what each rank found."""
    folder = Path(arguments[0])
    (folder / f"rank{dist.get_rank()}.json").write_text(json.dumps(run_scenarios(folder)))


def run_scenarios(folder: Path) -> dict[str, Any]:
    rank = int(os.environ["RANK"])
    reports: dict[str, Any] = {}

    def fit_with_workers(
        workers: Any, *more: Any, net: Any = None, adam: bool = False, **options: Any
    ) -> tuple[Any, Any]:
        optimizer = (lambda p: torch.optim.Adam(p, lr=0.05)) if adam else (lambda p: torch.optim.SGD(p, lr=0.3))
        module = make_module(net=net, optimizer=optimizer)
        options = {"strategy": "ddp", "devices": RANKS, "use_distributed_sampler": False, **options}
        return module, fit_module(module, make_rank_loader(rank), *filter(None, [workers]), *more, **options)

    cases: dict[str, dict[str, Any]] = {
        "plain": {},
        "accumulation": {"accumulate_grad_batches": 2},
        "clipping": {"gradient_clip_val": 0.05},
        "static graph": {"strategy": "static"},
        "unused": {"strategy": "ddp_find_unused_parameters_true", "net": NetWithUnusedLayer},
    }
    for name, case in cases.items():
        pair = []
        for workers in (VirtualWorkers(WORKERS, f=0), None):
            options = {key: value() if key == "net" else value for key, value in case.items()}
            if options.get("strategy") == "static":
                with silence_lightning():
                    from lightning.pytorch.strategies import DDPStrategy
                options["strategy"] = DDPStrategy(static_graph=True)
            pair.append(fit_with_workers(workers, **options)[0])
        reports[name] = {"from ddp": measure_weight_gap(*pair), "apart": measure_replica_gap(pair[0])}

    def make_attacked_workers() -> VirtualWorkers:
        return VirtualWorkers(6, 2, "gaussian", "momentum | trimmed_mean", 0.9)

    uninterrupted_workers, resumed_workers = make_attacked_workers(), make_attacked_workers()
    straight, _ = fit_with_workers(uninterrupted_workers, adam=True, max_epochs=4)
    _, half = fit_with_workers(make_attacked_workers(), adam=True, max_epochs=2)
    with silence_lightning():
        half.save_checkpoint(folder / "half.ckpt")
    resumed, _ = fit_with_workers(resumed_workers, adam=True, max_epochs=4, ckpt_path=folder / "half.ckpt")
    rows, resumed_rows = (
        workers.state_dict()["ranks"][dist.get_rank()]["momenta"]
        for workers in (uninterrupted_workers, resumed_workers)
    )
    reports["resume"] = {
        "off": measure_weight_gap(straight, resumed),
        "momenta off": max(float((rows[name] - momentum).abs().max()) for name, momentum in resumed_rows.items()),
        "apart": measure_replica_gap(resumed),
    }

    if find_spec("byzflow_lightning.ddp.callback"):
        from byzflow_lightning import RobustDDP

        module, _ = fit_with_workers(VirtualWorkers(WORKERS, 1, "ipm", "median"), RobustDDP("mean"))
        reference, _ = fit_with_workers(VirtualWorkers(WORKERS, 1, "ipm", "median"))
        reports["RobustDDP"] = {"from ddp": measure_weight_gap(module, reference), "apart": measure_replica_gap(module)}
    return reports
