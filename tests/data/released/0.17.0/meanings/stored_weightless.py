"""A validated Flower run with "auto" and f, in which one client has had no weight, and is not suspect yet."""

import re
from pathlib import Path

import numpy as np
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust

from .flower_tools import UPDATES, make_app, make_grid, train
from .tools import program, read_output

HARMFUL = (-0.3, -0.1)


def compute_loss(arrays):
    return float(np.square(arrays["w"].numpy() - (20, 8)).sum())


def run(rounds, folder="run"):
    options = {"checkpoint": folder, "keep_checkpoints": True}
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, server_loss=compute_loss, **options)
    model = train(strategy, make_grid(make_app([*UPDATES[:4], HARMFUL])), rounds)
    suspects = byzflow.make_verdict(strategy).suspects
    return {"w": model, "rule": str(strategy.operator), "weights": strategy.audit[-1].weights, "suspects": suspects}


def store():
    run(1)
    assert b"is_weightless" in Path("run/flower.safetensors").read_bytes()
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def flower_resumes_with_its_rule_and_f():
    return run(12)


@program
def rewind_discards_no_round_for_a_suspect_that_never_had_weight():
    run(12)
    return {"advised rounds": re.findall(r"--round (\d+)", read_output("rewind", "run"))}
