"""Sampled rounds, a weak signal, the latest sizes, frozen arrays in gossip, and a pool."""

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust

from .flower_tools import UPDATES, make_app, make_grid, train
from .stored_drift import ROUNDS, make_updates
from .tools import program

SAMPLES = [(0, 4, 5), (1, 6, 7), (0, 1, 8), (2, 3, 4), (5, 6, 7), (0, 2, 5), (1, 3, 6)]
FAULTY = 4
STORED_ROUNDS = 4
STEPS = torch.from_numpy(np.random.RandomState(0).normal(0.05, 0.02, (9, 50)))


def make_server(rule="auto", **options):
    return byzflow.RobustServer(rule, server_loss=lambda step: (step - 1).square().mean(), **options)


def aggregate_samples(server, samples):
    """Return the weights of each round. Four of nine clients reverse their updates."""
    weights = []
    for sample in samples:
        updates = {client: STEPS[client] * (-8 if client < FAULTY else 1) for client in sample}
        weights.append(server.aggregate(updates, start=0).weights)
    return weights


def train_with_latest_sizes(examples, rounds):
    strategy = Robust(FedAvg(), "mean", sizes="latest", checkpoint="latest")
    return train(strategy, make_grid(make_app(UPDATES, examples), clients=4), rounds)


def mix_beside_frozen_array(rounds, model, state):
    aggregator = byzflow.parse("screened_gossip(damp_drift=true)", f=1)
    for number in range(rounds):
        models = [model | {"head": model["head"] + update} for update in make_updates(number)]
        result = aggregator.explain(models, round_start=model, **state)
        model = result.value
        state = result.state
    return result


def store():
    server = make_server(audit_file="server.jsonl")
    aggregate_samples(server, SAMPLES[:STORED_ROUNDS])
    torch.save(server.state_dict(), "server.pt")
    train_with_latest_sizes([10, 20, 30, 40], rounds=1)
    model = {"frozen": torch.ones(3000).double(), "head": torch.zeros(300).double()}
    result = mix_beside_frozen_array(ROUNDS, model, {})
    torch.save({"model": result.value, "state": dict(result.state)}, "peer.pt")


@program
def samples_are_judged_only_with_the_option():
    rules = "vetted_mean", "vetted_mean(judge_samples=true)"
    return {rule: aggregate_samples(make_server(rule), SAMPLES) for rule in rules}


@program
def server_resumes_with_its_ranking():
    server = make_server()
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    return {"weights": aggregate_samples(server, SAMPLES[STORED_ROUNDS:])}


@program
def audit_has_the_outvoted_rounds():
    return {"is reported": "outvoted" in byzflow.make_verdict("server.jsonl").training}


@program
def early_allowance_keeps_sites_with_a_weak_signal():
    optimum, *local_optima = 1 + 0.3 * np.random.RandomState(0).randn(4, 10)
    weights = {}
    for rule in "vetted_mean", "vetted_mean(early_allowance=0.05)":
        server = byzflow.RobustServer(rule, server_loss=lambda model: 12 + np.square(model - optimum).mean())
        model = np.zeros(10)
        for _ in range(15):
            outcome = server.aggregate({site: (model + own) / 2 for site, own in enumerate(local_optima)}, start=model)
            model = outcome.value
        weights[rule] = outcome.weights
    return weights


@program
def latest_sizes_follow_the_counts_up_to_half_of_the_weight():
    return {"model": train_with_latest_sizes([10**6, 30, 20, 10], rounds=2)}


@program
def peer_resumes_without_its_frozen_array():
    return {"weights": mix_beside_frozen_array(1, **torch.load("peer.pt", weights_only=False)).weights}


@program
def pool_gives_the_local_result():
    return {str(pool): train(Robust(FedAvg(), "krum", f=1, pool=pool)) for pool in (None, "thread:")}
