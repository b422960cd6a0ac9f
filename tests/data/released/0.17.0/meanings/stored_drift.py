"""The drift test at a server and in gossip, `min_progress`, `stretch`, and the signs of the published attacks."""

import numpy as np
import torch

import byzflow

from .tools import program

ROUNDS = 14
NOISE = torch.from_numpy(np.random.RandomState(0).randn(ROUNDS, 7, 300))


def make_updates(number):
    """The honest updates are noise, as after convergence. The last sender always pushes in one direction."""
    updates = NOISE[number].clone()
    updates[-1] = 0.9 + 0.3 * updates[-1]
    return updates


def aggregate_rounds(server, rounds):
    for number in range(rounds):
        outcome = server.aggregate(dict(enumerate(make_updates(number))), start=0)
    return outcome.weights


def mix_rounds(rule, rounds, model, state):
    aggregator = byzflow.parse(rule, f=1)
    for number in range(rounds):
        result = aggregator.explain(model + make_updates(number), round_start=model, **state)
        model = result.value
        state = result.state
    return result


def store():
    server = byzflow.RobustServer("auto", f=1, audit_file="server.jsonl")
    aggregate_rounds(server, ROUNDS)
    torch.save(server.state_dict(), "server.pt")
    result = mix_rounds("screened_gossip(damp_drift=true)", ROUNDS, torch.zeros_like(NOISE[0, 0]), {})
    torch.save({"model": result.value, "state": dict(result.state)}, "peer.pt")


@program
def server_damps_only_with_the_option():
    rules = "screened_mean", "screened_mean(damp_drift=true)"
    return {rule: aggregate_rounds(byzflow.RobustServer(rule, f=1), ROUNDS) for rule in rules}


@program
def peer_damps_only_with_the_option():
    rules = "screened_gossip", "screened_gossip(damp_drift=true)"
    return {rule: mix_rounds(rule, ROUNDS, torch.zeros_like(NOISE[0, 0]), {}).weights for rule in rules}


@program
def server_resumes_with_its_drift():
    server = byzflow.RobustServer("auto", f=1)
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    return aggregate_rounds(server, 1)


@program
def peer_resumes_with_its_drift():
    stored = torch.load("peer.pt", weights_only=False)
    return {"weights": mix_rounds("screened_gossip(damp_drift=true)", 1, **stored).weights}


@program
def audit_has_the_damped_sender():
    return {finding.participant: finding.kind for finding in byzflow.make_verdict("server.jsonl").findings}


def aggregate_with_validation(rule, updates):
    server = byzflow.RobustServer(rule, f=1, server_loss=lambda step: (step - 4).square().mean())
    for noise in NOISE:
        outcome = server.aggregate(dict(enumerate(updates + 0.3 * noise)), start=0)
    return {"weights": outcome.weights, "excluded": list(outcome.excluded)}


@program
def min_progress_excludes_an_update_that_hardly_helps():
    useless = torch.tensor([1.0, -1.0]).repeat(150)  # all updates share it, so that their directions agree
    updates = useless + torch.tensor([0.6] * 6 + [0.2])[:, None]
    return {rule: aggregate_with_validation(rule, updates) for rule in ("vetted_mean", "vetted_mean(min_progress=0.5)")}


@program
def stretch_restores_the_length_of_the_mean():
    updates = torch.tensor([0.5] * 6 + [5.0])[:, None]
    return {rule: aggregate_with_validation(rule, updates) for rule in ("vetted_mean", "vetted_mean(stretch=true)")}


@program
def attacks_take_either_sign():
    attacks = "min_max", "min_max(negative=false)", "min_sum", "min_sum(negative=false)"
    return {attack: byzflow.attack(attack, NOISE[0, :, :3], f=1) for attack in attacks}
