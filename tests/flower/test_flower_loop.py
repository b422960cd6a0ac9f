"""What Flower's own loop does: it stops early, and gives up on a node that has left."""

import hashlib
import json

import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow.errors import FederationError
from byzflow_flower import Robust
from byzflow_flower.audit.round_audit import NO_REPLY
from tests.flower.federation import make_grid, make_initial_model
from tests.flower.timed_runs import TIMEOUT_S, USUAL_S, count_updates, make_clock_grid, run_on_clock
from tests.flower.unreliable_grids import train_until_interrupted


def stop_after_three(number, result):
    return number == 3


def read_lines(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_a_run_that_stops_early_has_its_final_score(tmp_path):
    Robust(FedAvg(), audit_file=tmp_path / "audit.jsonl").start(
        make_grid(),
        make_initial_model(),
        9,
        evaluate_fn=lambda number, arrays: MetricRecord({"score": number}),
        should_stop=stop_after_three,
    )
    training = [line for line in read_lines(tmp_path / "audit.jsonl") if line["step"] == "train"]
    assert len(training) == 3
    assert training[-1]["basis"]["final_metrics"] == {"score": 3}


def test_a_resumed_run_stops_where_an_undisturbed_one_does(tmp_path):
    def make_strategy():
        return Robust(FedAvg(), checkpoint=tmp_path / "run", audit_file=tmp_path / "audit.jsonl")

    def note_and_stop(number, result):
        seen[number] = result.arrays
        return stop_after_three(number, result)

    seen = {}
    expected = Robust(FedAvg()).start(make_grid(), make_initial_model(), 9, should_stop=note_and_stop)
    undisturbed = dict(seen)
    train_until_interrupted(make_strategy(), at=3, rounds=9, should_stop=stop_after_three)
    for asked in [2, 3], [3]:  # the second start finds a finished run
        seen.clear()
        result = make_strategy().start(make_grid(), make_initial_model(), 9, should_stop=note_and_stop)
        assert result.arrays == expected.arrays
        assert seen == {number: undisturbed[number] for number in asked}
        digest = hashlib.sha256((tmp_path / "run" / "global_model.safetensors").read_bytes()).hexdigest()
        assert read_lines(tmp_path / "audit.jsonl")[-1]["basis"]["model_sha256"] == digest


def test_a_stopped_run_refuses_other_settings(tmp_path):
    def start(aggregator):
        strategy = Robust(FedAvg(), aggregator, checkpoint=tmp_path)
        strategy.start(make_grid(), make_initial_model(), 9, should_stop=stop_after_three)

    start("auto")
    with pytest.raises(FederationError, match=r"finished run with other settings.*median"):
        start("median")


@pytest.mark.parametrize("grace", [None, 5])
def test_nodes_that_leave_are_missing_and_nobody_waits_for_them(grace):
    class LeavingGrid(ClockGrid):
        def get_node_ids(self):
            return [node for node in super().get_node_ids() if node not in leaving or self.now < 5]

    leaving = dict.fromkeys([10, 11, 12])
    strategy, grid = Robust(FedAvg(), grace=grace), make_clock_grid(leaving, count=10, kind=LeavingGrid)
    run_on_clock(strategy, grid, 1)
    assert grid.now < TIMEOUT_S
    assert [(entry.node_id, entry.reason) for entry in strategy.audit[0].rejected] == [
        (node, NO_REPLY) for node in leaving
    ]


def test_grace_keeps_no_message_for_a_busy_node_that_has_left():
    """Two nodes owe their first reply. In round 2 they leave with a third one, so the others are no quorum."""

    class LeavingGrid(ClockGrid):
        def get_node_ids(self):
            return [node for node in super().get_node_ids() if node not in seconds or self.now < 35]

    seconds = {10: None, 11: None, 12: lambda step, now: 20 if now < 1 else None}
    strategy = Robust(FedAvg(fraction_evaluate=0.0), grace=5)
    grid = make_clock_grid(seconds, count=10, kind=LeavingGrid)
    run_on_clock(strategy, grid, 2)
    assert [len(audit.weights) for audit in strategy.audit] == [8, 7]
    assert grid.now < TIMEOUT_S


@pytest.mark.parametrize(("count", "away_s"), [(3, (5, 15)), (1, (5, 15)), (1, (22, 24))])
def test_grace_asks_a_restarted_node_again(count, away_s):
    restarted = range(10, 10 + count)

    class RestartingGrid(ClockGrid):
        def get_node_ids(self):
            is_away = away_s[0] <= self.now < away_s[1]
            return [node for node in super().get_node_ids() if not (is_away and node in restarted)]

    def lose_first_message(step, now):
        return USUAL_S[step] if now else None

    strategy = Robust(FedAvg(), grace=5)
    grid = make_clock_grid(dict.fromkeys(restarted, lose_first_message), count=10, kind=RestartingGrid)
    run_on_clock(strategy, grid, 3)
    assert count_updates(strategy) == [10 - count, 10, 10]
    assert grid.now < TIMEOUT_S
