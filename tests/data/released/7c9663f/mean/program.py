"""A star with an attacker and the mean, in Python."""

from copy import deepcopy

from byzflow import AttackNode, Federation, LearnerNode
from byzflow.federation import Checkpoint
from byzflow.learning import load, make_model


def train(rounds: int, folder: str) -> list[float]:
    """Resume from the folder, train so many more rounds, and return the model."""
    data = load("synthetic", train=60, test=20, features=4, classes=2)
    module = make_model("softmax", data.shape, 2)
    nodes = [LearnerNode(deepcopy(module), (data.train_x, data.train_y)) for _ in range(3)]
    Federation([*nodes, AttackNode("ipm")], "star", "mean", checkpoint=Checkpoint(folder, resume=True)).train(rounds)
    return nodes[0].get_parameters().tolist()
