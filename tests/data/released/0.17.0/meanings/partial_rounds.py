"""Named aggregators in rounds that lack some clients, because of sampling, errors or a filter."""

import numpy as np
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust

from .flower_tools import UPDATES, make_app, make_grid, train
from .tools import program


@program
def named_rules_ignore_sampling():
    weights = {}
    for rule, f in ("vetted_mean", None), ("vetted_mean", 1):
        random = np.random.RandomState(0)
        server = byzflow.RobustServer(rule, f=f, server_loss=lambda step: np.square(step - 1).mean())
        for _ in range(12):
            sample = random.permutation(10)[:5].tolist()
            updates = {client: random.normal(-0.4 if client < 4 else 0.05, 0.02, 50) for client in sample}
            weights.setdefault(f"{rule}, f={f}", []).append(server.aggregate(updates, start=0).weights)
    return weights


@program
def filter_drops_an_update_but_excludes_nobody():
    random = np.random.RandomState(0)
    server = byzflow.RobustServer("direction_filter | median", f=1)
    for _ in range(6):
        layers = random.randn(7, 20, 16) * (np.arange(16) < 8) + 0.01 * random.randn(7, 20, 16)
        layers[0, :, -1] = 3
        outcome = server.aggregate({client: {"weight": layer} for client, layer in enumerate(layers)}, start=0)
    return {"weights": outcome.weights, "excluded": list(outcome.excluded)}


@program
def f_failing_clients_end_no_run():
    grid = make_grid(make_app([*UPDATES[:3], None, None]))
    return {"model": train(Robust(FedAvg(), "median", f=2), grid)}


@program
def further_start_survives_a_round_of_errors():
    strategy = Robust(FedAvg(), "median", f=2)
    first = train(strategy)
    return {"first": first, "second": train(strategy, make_grid(make_app([UPDATES[0], None, None, None, None])))}


@program
def verdict_keeps_its_attributes():
    strategy = Robust(FedAvg(), "screened_mean", f=1)
    train(strategy, rounds=12)
    verdict = byzflow.make_verdict(strategy)
    entries = [(entry.participant, entry.kind, type(entry.assessment).__name__) for entry in verdict.entries]
    return {"suspects": list(verdict.suspects), "rounds": (verdict.first_round, verdict.last_round), "entries": entries}
