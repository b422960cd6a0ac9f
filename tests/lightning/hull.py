"""Run by four ranks: every aggregator, honest ranks that fail, and one rank that attacks."""

from __future__ import annotations

from itertools import product
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import ByzflowError, NotEnoughSenders
from byzflow.registry.plugins import installed
from byzflow_lightning import RobustReducer
from tests.lightning.run import identical, rank, world

CHAINS = ("arc | caf", "nnm | trimmed_mean", "arc | nnm | median", "momentum | median")
ATTACKS = {"far": 1e6, "farther": -1e30, "near": 0.7}  # the attacker's gradient in each coordinate
ACCIDENTS = (("", 0), ("nan", 1), ("absent", 2), ("inf", 3), ("nan loss", 3))  # and of how many ranks


def everything() -> dict[str, Any]:
    """Aggregator -> why it is refused, or how far the worst result was from what honest gradients and 0 span."""
    names = [each.operator.name for each in installed().of_kind("aggregator")]
    return {name: tried(name) for name in (*names, *CHAINS)}


def tried(name: str) -> Any:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        reducer = RobustReducer(name, f=1)
        reducer.attach(DistributedDataParallel(model))
    except (NotEnoughSenders, ByzflowError) as error:
        return str(error)
    if reducer.aggregator.bounds(world(), 1, None).breakdown == 0:
        return "nothing bounds it"
    worst = {"outside": 0.0, "at": "", "identical": True}
    for attack, (accident, failing) in product(ATTACKS, ACCIDENTS):
        honest = [torch.full((26,), 1.0 + each / 10) for each in range(world() - 1)]  # the last rank attacks
        mine = torch.full((26,), ATTACKS[attack]) if rank() == world() - 1 else honest[rank()]
        send(model, mine, accident if rank() < failing else "", reducer)
        reducer.reduce(optimizer)
        result = torch.cat([torch.zeros(p.numel()) if p.grad is None else p.grad.flatten() for p in model.parameters()])
        outside = float(torch.relu(result - 1.2).max() + torch.relu(-result).max())
        if not outside <= worst["outside"]:
            worst |= {"outside": outside, "at": f"{attack}, {accident} on {failing} ranks"}
        worst["identical"] = worst["identical"] and identical(result)
    return worst


def send(model: nn.Module, gradient: Tensor, accident: str, reducer: RobustReducer) -> None:
    """Set this rank's gradient, or what an accident leaves of it."""
    bad = {"nan": torch.nan, "inf": torch.inf}.get(accident, 0.0)
    parts = gradient.split_with_sizes([p.numel() for p in model.parameters()])
    for p, part in zip(model.parameters(), parts, strict=True):
        p.grad = None if accident == "absent" else part.view(p.shape) + bad
    reducer.sound = accident != "nan loss"  # the alias of has_usable_gradient


def main(arguments: list[str]) -> None:
    """Print what was found, for a look by eye."""
    found = everything()
    if rank() == 0:
        print(*(f"{name}: {each}" for name, each in found.items()), sep="\n")
