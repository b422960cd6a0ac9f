"""The servers without arguments, and `ValidationLoss` with `max_validated`."""

import torch

import byzflow

from .flower_tools import UPDATES
from .tools import program

ROUND = {f"site {number}": torch.tensor(update) for number, update in enumerate(UPDATES, 1)}


@program
def server_tolerates_a_fifth():
    outcome = byzflow.RobustServer().aggregate(ROUND, start=0)
    return {"value": outcome.value, "weights": outcome.weights}


@program
def validation_loss_judges_whole_models():
    size = len(UPDATES[0])
    net = torch.nn.Linear(size, 1, bias=False)
    loss = byzflow.ValidationLoss(net, (torch.eye(size), torch.full((size, 1), 2.0)), torch.nn.functional.mse_loss)
    start = {"weight": torch.zeros(1, size)}
    models = {site: {"weight": update[None].float()} for site, update in ROUND.items()}
    outcome = byzflow.RobustServer(server_loss=loss, max_validated=4).aggregate(models, start=start)
    return {"loss": loss(start), "value": outcome.value["weight"], "weights": outcome.weights}
