"""The aggregators behind "auto" by their own names."""

from functools import wraps

import numpy as np
import torch
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust

from .flower_tools import UPDATES, make_arrays, make_grid, reply, train
from .stored_server import ROUND
from .tools import program

VALIDATING = ("loss_selection(progress=true)", "vetted_mean")


@program
def server_loss_keeps_its_calls():
    def run(rule):
        calls = []

        def compute_loss(update):
            calls.append(update)
            return (update - 2).square().sum()

        server = byzflow.RobustServer(rule, f=1, server_loss=compute_loss)
        return {"values": [server.aggregate(ROUND, start=0).value for _ in range(3)], "calls": len(calls)}

    return {rule: run(rule) for rule in VALIDATING}


@program
def decorator_turns_evaluate_fn_into_a_server_loss():
    def evaluate(server_round, arrays):
        return float(np.square(arrays["w"].numpy() - 9).sum())

    loss = wraps(evaluate)(lambda arrays: evaluate(0, arrays))
    return {"w": train(Robust(FedAvg(), "vetted_mean", f=1, server_loss=loss), rounds=2)}


@program
def plugin_delegates_to_monitored_mean():
    class Delegating(byzflow.Mixing):
        name = "delegating"

        def weights(self, gram):
            return byzflow.parse("monitored_mean", f=1).weights(gram)

    return {"value": Delegating()(torch.tensor(UPDATES))}


@program
def server_suspects_a_sender_that_monitored_mean_only_clips():
    server = byzflow.RobustServer("monitored_mean(exchangeable=false)", f=1)
    for updates in 0.7 + np.random.RandomState(0).randn(20, 7, 400):
        updates[0] *= -2
        server.aggregate(dict(enumerate(updates)), start=0)
    return {"suspects": byzflow.make_verdict(server).suspects}


@program
def monitored_mean_rejects_a_minority_with_other_arrays():
    app = ClientApp()

    @app.train()
    def train_part(message, context):
        k = context.node_config["partition-id"]
        names = ["w"] if k > 4 else ["w", "v"]
        return reply(message, {"num-examples": 1}, **{name: np.full(2, 1 + k / 10) for name in names})

    strategy = Robust(FedAvg(fraction_evaluate=0.0), "monitored_mean", f=1)
    result = strategy.start(make_grid(app, 7), make_arrays(w=np.zeros(2), v=np.zeros(2)), 1)
    return {"w": result.arrays["w"].numpy(), "rejected": len(strategy.audit[-1].rejected)}
