"""The stretched step of "auto" without f, and its rounds without a majority."""

import numpy as np
import pytest

import byzflow
from byzflow.errors import ExtraError

NORM_ORDERS = 1, 2, np.inf


def compute_quadratic_loss(step):
    return float(np.square(step - 100).mean())


def make_updates(lengths, seed=0):
    """Return similar updates of these lengths, and None for a length of 0."""
    noise = np.random.default_rng(seed).normal(1, 0.05, (len(lengths), 40))
    return {sender: length * noise[sender] if length else None for sender, length in enumerate(lengths)}


def test_the_step_has_the_length_of_the_mean_and_no_share_changes():
    updates = make_updates([10, 10, 1, 1, 1])
    stretched = byzflow.RobustServer(server_loss=compute_quadratic_loss).aggregate(updates, start=0).value
    clipped = byzflow.RobustServer(f=2, server_loss=compute_quadratic_loss).aggregate(updates, start=0).value
    assert stretched.mean() == pytest.approx(4.6, rel=0.03)
    assert clipped.mean() < 1.5
    assert stretched / stretched.mean() == pytest.approx(clipped / clipped.mean())


@pytest.mark.parametrize("long_loss", [np.nan, np.inf, 1e9])
def test_a_longer_step_with_a_worse_loss_is_not_taken(long_loss):
    server = byzflow.RobustServer(
        server_loss=lambda step: compute_quadratic_loss(step) if step.mean() < 2 else long_loss
    )
    assert 1 < server.aggregate(make_updates([10, 10, 1, 1, 1]), start=0).value.mean() < 1.5


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("honest_replies", [0, 3, 6])
@pytest.mark.parametrize("attackers", [1, 4])
def test_the_bound_holds_even_if_the_loss_favours_the_attackers(attackers, honest_replies):
    random = np.random.default_rng(attackers)
    server = byzflow.RobustServer(server_loss=lambda step: 1000 - step[:20].sum())
    honest = np.hstack([np.zeros(20), np.ones(20)])
    server.aggregate(dict.fromkeys(range(10), honest), start=0)
    shares = []
    for scale in 1, 15, 15, 1e3, 1e30:
        updates = dict.fromkeys(range(10)) | dict.fromkeys(range(4, 4 + honest_replies), honest)
        updates |= {sender: scale * random.uniform(1, 1.1, 40) * (1 - honest) for sender in range(attackers)}
        value = server.aggregate(updates, start=0).value
        bound = 9 * attackers / (max(attackers + honest_replies, 9) - 4)
        shares += [np.linalg.norm(value[:20], order) / np.linalg.norm(honest, order) / bound for order in NORM_ORDERS]
    assert 1 / 6 < max(shares) <= 1 + 1e-9


@pytest.mark.parametrize(("f", "length", "step"), [(None, 1, 1), (None, -1, 0), (3, 1, 0)])
def test_a_minority_moves_the_model_only_without_f_and_if_the_loss_falls(f, length, step):
    first = byzflow.RobustServer(server_loss=compute_quadratic_loss)
    first.aggregate(make_updates([1] * 7), start=0)
    resumed = byzflow.RobustServer(f=f, server_loss=compute_quadratic_loss)
    resumed.load_state_dict(first.state_dict())
    assert resumed.aggregate(make_updates([length] * 2 + [0] * 5), start=0).value.mean() == pytest.approx(
        step, rel=0.03
    )


def test_nothing_moves_before_a_round_has_had_a_majority():
    server = byzflow.RobustServer(server_loss=compute_quadratic_loss)
    assert not server.aggregate(make_updates([1, 1, 0, 0, 0]), start=np.zeros(40)).value.any()


def test_a_trusted_sender_still_counts_if_the_minority_raises_the_loss():
    server = byzflow.RobustServer(server_loss=compute_quadratic_loss, trusted_nodes=[0])
    server.aggregate(make_updates([1] * 7), start=0)
    weights = server.aggregate(make_updates([1, -1, -1, 0, 0, 0, 0]), start=0).weights
    assert weights == pytest.approx({0: 0.25, 1: 0, 2: 0})


@pytest.mark.parametrize("claim", [0, -5, np.nan, np.inf, 1e308])
def test_no_reported_count_changes_a_share(claim):
    rows = np.stack(list(make_updates([1, 1, 1, 1, 15]).values()))
    plain = byzflow.parse("vetted_mean", f=2)(rows, server_loss=compute_quadratic_loss)
    rule = byzflow.parse("vetted_mean(stretch=true)", f=2)
    ratios = rule(rows, server_loss=compute_quadratic_loss, reported_examples=[1, 1, 1, 1, claim]) / plain
    assert ratios == pytest.approx(6 if claim > 1 else 1)


def test_reported_counts_without_the_stretch_are_refused():
    with pytest.raises(ExtraError, match="stretch=true"):
        byzflow.parse("vetted_mean", f=1)(
            np.ones((3, 2)), server_loss=compute_quadratic_loss, reported_examples=[1, 2, 3]
        )


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("clients", "first_round", "max_calls"), [(10, 4, 15), (40, 0, 30)])
def test_the_calls_of_the_loss_are_limited(clients, first_round, max_calls):
    calls = []

    def compute_loss_and_count_call(step):
        calls[-1] += 1
        return compute_quadratic_loss(step)

    server = byzflow.RobustServer(server_loss=compute_loss_and_count_call)
    for seed in range(8):
        calls.append(0)
        server.aggregate(make_updates([10] * 3 + [1] * (clients - 3), seed), start=0)
    assert max(calls[first_round:]) <= max_calls
