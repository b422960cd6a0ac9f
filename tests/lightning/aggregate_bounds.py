"""Run by four ranks: how far one attacker moves each aggregate while some honest ranks fail."""

from itertools import product
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import ByzflowError, NotEnoughSenders
from byzflow.registry.plugins import installed
from byzflow_lightning import RobustReducer
from tests.lightning.rank_training import get_rank, get_world_size, is_equal_on_all_ranks

CHAINS = ("arc | caf", "nnm | trimmed_mean", "arc | nnm | median", "momentum | median")
TYPICAL_RULES = ("arc | caf", "nnm | trimmed_mean", "median", "geometric_median", "monitored_mean")
ATTACKS = {"far": 1e6, "farther": -1e30, "near": 0.7}  # the attacker's gradient in each coordinate
HONEST_FAILURES = (("", 0), ("nan", 1), ("absent", 2), ("inf", 3), ("nan loss", 3))  # and of how many ranks


def measure_typical_aggregators() -> dict[str, Any]:
    return {name: measure_worst_deviation(name) for name in TYPICAL_RULES}


def measure_all_aggregators() -> dict[str, Any]:
    """Aggregator -> why it is refused, or how far the worst result was from what honest gradients and 0 span."""
    names = [plugin.operator.name for plugin in installed().of_kind("aggregator")]
    return {name: measure_worst_deviation(name) for name in (*names, *CHAINS)}


def measure_worst_deviation(name: str) -> Any:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        reducer = RobustReducer(name, f=1)
        reducer.attach(DistributedDataParallel(model))
    except (NotEnoughSenders, ByzflowError) as error:
        return str(error)
    if reducer.aggregator.bounds(get_world_size(), 1, None).breakdown == 0:
        return "nothing bounds it"
    worst = {"outside": 0.0, "at": "", "identical": True}
    for attack, (accident, failing) in product(ATTACKS, HONEST_FAILURES):
        honest = [
            torch.full((26,), 1.0 + honest_rank / 10) for honest_rank in range(get_world_size() - 1)
        ]  # the last rank attacks
        own_gradient = torch.full((26,), ATTACKS[attack]) if get_rank() == get_world_size() - 1 else honest[get_rank()]
        set_gradient(model, own_gradient, accident if get_rank() < failing else "", reducer)
        reducer.reduce(optimizer)
        result = torch.cat([torch.zeros(p.numel()) if p.grad is None else p.grad.flatten() for p in model.parameters()])
        outside = float(torch.relu(result - 1.2).max() + torch.relu(-result).max())
        if not outside <= worst["outside"]:
            worst |= {"outside": outside, "at": f"{attack}, {accident} on {failing} ranks"}
        worst["identical"] = worst["identical"] and is_equal_on_all_ranks(result)
    return worst


def set_gradient(model: nn.Module, gradient: Tensor, accident: str, reducer: RobustReducer) -> None:
    """Set this rank's gradient, or what an accident leaves of it."""
    bad = {"nan": torch.nan, "inf": torch.inf}.get(accident, 0.0)
    parts = gradient.split_with_sizes([p.numel() for p in model.parameters()])
    for p, part in zip(model.parameters(), parts, strict=True):
        p.grad = None if accident == "absent" else part.view(p.shape) + bad
    reducer.has_usable_gradient = accident != "nan loss"


def main(arguments: list[str]) -> None:
    """Print the reports, for debugging."""
    reports = measure_all_aggregators()
    if get_rank() == 0:
        print(*(f"{name}: {report}" for name, report in reports.items()), sep="\n")
