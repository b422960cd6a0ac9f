"""The drift test of "auto" at a server."""

import numpy as np
import pytest

import byzflow
from byzflow.benchmark.drawn.cases import ORACLE
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_task
from byzflow.registry.auto import ADVISED
from tests.tiers import weekly_case

ARRAY_NAMES = "first", "second"
CLIENTS = 7


def make_updates(round, names=ARRAY_NAMES):
    """Return noise, except that client 0 always sends the same."""
    values = np.random.default_rng([1, round]).normal(size=(CLIENTS, 2, 1500))
    values[0] = np.random.default_rng(0).normal(size=(2, 1500))
    return [{name: arrays[ARRAY_NAMES.index(name)] for name in names} for arrays in values]


def run_rounds(server, rounds):
    for round in rounds:
        outcome = server.aggregate(dict(enumerate(make_updates(round))), start=0)
    return outcome


def test_a_steady_push_is_damped_and_not_accused():
    outcome = run_rounds(byzflow.RobustServer(f=1), range(12))
    assert outcome.weights[0] < 0.4 * outcome.weights[1]
    assert not outcome.suspects


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("options", "ratio"),
    [
        ({"aggregator": "screened_mean(readmission=0.5)"}, 1),
        ({"trusted_nodes": [0]}, 1),
        ({"sizes": dict.fromkeys(range(CLIENTS), 1) | {0: 8}}, 8),
        ({"server_loss": lambda step: 10 - (step["first"] * make_updates(0)[0]["first"]).mean()}, 1),
    ],
    ids=["named rule", "trusted", "declared size", "lowers the loss"],
)
def test_some_clients_are_not_damped(options, ratio):
    weights = run_rounds(byzflow.RobustServer(f=1, **options), range(8)).weights
    assert weights[0] == pytest.approx(ratio * np.median(list(weights.values())), rel=0.05)


def test_the_drift_survives_a_rollback():
    server = byzflow.RobustServer(f=1)
    run_rounds(server, range(4))
    state = server.state_dict()
    expected = run_rounds(server, range(4, 6)).weights
    server.load_state_dict(state)
    assert run_rounds(server, range(4, 6)).weights == expected


@pytest.mark.parametrize("change", ["missing", "zero", "reordered"])
def test_the_drift_keeps_its_coordinates_if_the_arrays_change(change):
    rule = byzflow.parse(ADVISED["server"], f=1)
    state = {}
    for round in range(6):
        updates = make_updates(round)
        if round == 4:
            updates = make_updates(round, ARRAY_NAMES[::-1] if change == "reordered" else ARRAY_NAMES[1:])
            if change == "zero":
                updates = [{"first": np.zeros(1500)} | update for update in updates]
        result = rule.explain(updates, **state)
        state = result.state
        if round >= 4:
            assert result.weights[0] < 0.9 * result.weights[1]  # without a drift, they are equal


@pytest.mark.slow
@pytest.mark.parametrize(("index", "case"), [(10007, "noisy min_max"), weekly_case(10008, "noisy poisoned_fl")])
def test_published_attacks_do_little_harm_without_validation(index, case):
    task = draw_task(110001, index)
    assert run_cell(task, "auto", case).score > run_cell(task, "mean", ORACLE).score - 5
