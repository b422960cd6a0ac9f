"""Flower with validation data, with and without f, and attacks on pushed messages."""

import numpy as np
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import AttackedGrid, Robust

from .flower_tools import UPDATES, make_app, make_arrays, make_grid, train
from .stored_validation import RULE
from .stored_weightless import compute_loss
from .tools import program


def run(aggregator, updates, **options):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), aggregator, server_loss=compute_loss, **options)
    return {"w": train(strategy, make_grid(make_app(updates)), rounds=6), "f": strategy.f}


@program
def a_given_f_is_kept():
    return run(RULE, UPDATES, f=1)


@program
def without_f_any_minority_is_tolerated():
    two_attackers = [*UPDATES[:3], (-20.0, -10.0), UPDATES[4]]
    return {"attacked": run("vetted_mean", two_attackers), "dropout": run("vetted_mean", [*UPDATES[:4], None])}


@program
def sent_and_pushed_messages_are_attacked():
    grid = AttackedGrid(make_grid(), "sign_flip", nodes=[5])

    def make_messages(number):
        return list(FedAvg().configure_train(number, make_arrays(w=np.zeros(2)), ConfigRecord(), grid))

    def read_models(replies):
        return dict(sorted((reply.metadata.src_node_id, reply.content["arrays"]["w"].numpy()) for reply in replies))

    sent = read_models(grid.send_and_receive(make_messages(1)))
    return {"sent": sent, "pushed": read_models(grid.pull_messages(grid.push_messages(make_messages(2))))}


@program
def reported_sizes_are_weights():
    return run("vetted_mean", UPDATES, sizes="reported")
