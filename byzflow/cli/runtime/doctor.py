"""The training that `byzflow doctor --device` compares between a GPU and the CPU."""

from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.common.randomness import seed_global_rngs
from byzflow.federation import AttackNode, Federation, LearnerNode


def train(device: torch.device, rounds: int) -> Tensor:
    """Return by how much the weights change in a federation of six honest nodes and an attacker."""
    with seed_global_rngs(0):
        x = torch.randn(6, 1024, 16)
        y = x[..., :4].argmax(2)
        start = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    models = [deepcopy(start).to(device) for _ in x]
    nodes: list[Any] = [LearnerNode(model, (x[k], y[k]), batch_size=512, seed=k) for k, model in enumerate(models)]
    Federation([*nodes, AttackNode("sign_flip")], "star", "momentum | arc | caf", 1).train(rounds)
    before, after = (nn.utils.parameters_to_vector(model.parameters()).detach() for model in (start, models[0]))
    return after - before.to(device)
