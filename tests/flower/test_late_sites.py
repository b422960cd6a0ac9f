"""`hung_timeouts`, nodes that hang in one kind of step, and the verdict on sites that miss the timeout."""

import copy
import math
import re
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow import make_verdict, upgrade
from byzflow.errors import ArgumentError, SpecError
from byzflow_flower import Robust, legacy
from tests.flower.logs import list_warnings
from tests.flower.timed_runs import (
    ROUND_S,
    TIMEOUT_S,
    USUAL_S,
    OuterWrapper,
    count_updates,
    make_clock_grid,
    run_on_clock,
)

pytestmark = pytest.mark.medium


class ParallelGrid(ClockGrid):
    """A node works on several messages at once, as in Flower's simulation."""

    def push_messages(self, messages):
        self._free_at = dict.fromkeys(self._free_at, 0.0)
        return super().push_messages(messages)


def begin_slowly(step, now):
    return USUAL_S[step] if now else 3.5 * TIMEOUT_S


@pytest.mark.parametrize(("value", "timeouts"), [(1, 1), (3, 3), ("4", 4), ("", 2), ("none", 8), ("None", 8)])
def test_the_run_config_sets_the_timeouts_that_a_hung_node_costs(value, timeouts):
    strategy = copy.deepcopy(Robust.from_run_config(FedAvg(), {"robust-hung-timeouts": value}))
    grid = make_clock_grid({10: math.inf})
    run_on_clock(strategy, grid, 4)
    assert grid.now // TIMEOUT_S == timeouts


@pytest.mark.parametrize("count", [0, -1, 1.5, math.inf, "2", True])
def test_an_invalid_count_is_refused(count):
    with pytest.raises(SpecError if type(count) is int else ArgumentError, match=f"hung_timeouts.*{count}"):
        Robust(FedAvg(), hung_timeouts=count)


@pytest.mark.parametrize("value", [0, -1, 1.5, "often", False])
def test_an_invalid_key_is_refused(value):
    with pytest.raises(SpecError, match=f"robust-hung-timeouts.*{value}"):
        Robust.from_run_config(FedAvg(), {"robust-hung-timeouts": value})


def test_the_older_api_always_waits():
    legacy.Robust(OlderFedAvg(), hung_timeouts=None)
    with pytest.raises(SpecError, match=r"hung_timeouts=2.*round_timeout"):
        legacy.Robust(OlderFedAvg(), hung_timeouts=2)


def test_the_log_and_the_verdict_lead_to_the_option_that_keeps_a_slow_starter(caplog, tmp_path):
    strategy = Robust(FedAvg(), node_names={10: "Leeds"}, audit_file=tmp_path / "audit.jsonl")
    run_on_clock(strategy, make_clock_grid({10: begin_slowly}), 5)
    assert count_updates(strategy) == [4] * 5
    assert any(re.search("Leeds.*hung_timeouts=2", line) for line in list_warnings(caplog))
    for source in strategy, tmp_path / "audit.jsonl":
        training = make_verdict(source).training
        assert re.search("Leeds .*5 of 5 rounds.*working.*timeout.*hung_timeouts=None", training["hung sites"])
        assert training["delays"].count("Only if") == 1
    for count in 4, None:
        patient = Robust(FedAvg(), hung_timeouts=count)
        run_on_clock(patient, make_clock_grid({10: begin_slowly}), 5)
        assert count_updates(patient) == [4, 4, 5, 5, 5]
        assert not {"hung sites", "late sites"} & make_verdict(patient).training.keys()


@pytest.mark.parametrize("grace", [None, 4])
@pytest.mark.parametrize("hung_step", USUAL_S)
def test_a_node_that_hangs_in_one_kind_of_step_costs_two_timeouts(hung_step, grace):
    def choose_seconds(step, now):
        return math.inf if step == hung_step else USUAL_S[step]

    strategy = Robust(FedAvg(), grace=grace)
    grid = make_clock_grid(dict.fromkeys([10, 11, 12], choose_seconds), 10, kind=ParallelGrid)
    run_on_clock(strategy, grid, 8)
    assert 2 * TIMEOUT_S < grid.now <= 2 * TIMEOUT_S + 8 * ROUND_S
    assert "node 10" in make_verdict(strategy).training["hung sites"]
    assert count_updates(strategy) == [7 if hung_step == "train" else 10] * 8
    assert len(strategy.evaluate_audit[-1].rejected) == (3 if hung_step == "evaluate" else 0)
    assert sum((node, step) == (10, hung_step) for _, node, step in grid.sent) <= 2 + grid.now / TIMEOUT_S - 1


def test_a_node_whose_training_hung_returns_when_it_trains():
    strategy = Robust(FedAvg())
    seconds = {10: lambda step, now: math.inf if step == "train" and now < 250 else USUAL_S[step]}
    run_on_clock(strategy, make_clock_grid(seconds, kind=ParallelGrid), 12)
    assert count_updates(strategy)[:3] == [4] * 3
    assert count_updates(strategy)[-1] == 5


@pytest.mark.sweep(quick=0, ci=5)
@pytest.mark.parametrize("kind", [ClockGrid, ParallelGrid])
@pytest.mark.parametrize("options", [{}, {"hung_timeouts": None}, {"grace": 4}])
@pytest.mark.parametrize("seconds", [130, 250])
def test_a_site_that_is_always_late_gets_its_time_and_a_timeout_that_includes_it(seconds, options, kind, tmp_path):
    strategy = Robust(FedAvg(), audit_file=tmp_path / "audit.jsonl", **options)
    run_on_clock(strategy, make_clock_grid({10: seconds}, kind=kind), 30)
    verdict = make_verdict(tmp_path / "audit.jsonl")
    assert "no reply" not in str(verdict)
    assert "hung sites" not in verdict.training
    found = re.search(r"node 10 .*30 of 30 rounds; usually (\d+) min.*timeout=(\d+)", verdict.training["late sites"])
    minutes, timeout = map(int, found.groups())
    assert minutes == round(seconds / 60)
    assert seconds < timeout < 1.2 * seconds
    patient = Robust(FedAvg())
    run_on_clock(patient, make_clock_grid({10: seconds}, kind=kind), 2, timeout=timeout)
    assert count_updates(patient) == [5, 5]


def test_a_late_site_that_falls_silent_is_hung():
    strategy = Robust(FedAvg())
    run_on_clock(strategy, make_clock_grid({10: lambda step, now: 130 if now < 500 else None}), 40)
    verdict = make_verdict(strategy)
    assert "late sites" not in verdict.training
    assert "node 10" in verdict.training["hung sites"]


@pytest.mark.parametrize("wrap", [lambda strategy: strategy, OuterWrapper])
def test_an_app_keeps_the_late_replies_that_it_collects_itself(wrap):
    class Collecting(FedAvg):
        def configure_train(self, number, arrays, config, grid):
            collected.extend(grid.pull_messages([message.metadata.message_id for message in sent]))
            messages = super().configure_train(number, arrays, config, grid)
            sent.extend(messages)
            return messages

    sent, collected = [], []
    strategy = Robust(Collecting(), hung_timeouts=2 if wrap is not OuterWrapper else None)
    grid = make_clock_grid({10: 110})
    run_on_clock(wrap(strategy), grid)
    assert len(collected) == 5
    assert "pull_messages" not in vars(grid)
    assert ("late sites" in make_verdict(strategy).training) == (wrap is not OuterWrapper)


@pytest.mark.parametrize("grace", [None, 4])
def test_a_grid_that_is_bound_to_its_thread_still_works(grace, caplog):
    class LoggingGrid(ClockGrid):
        def pull_messages(self, message_ids):
            database.execute("select 1")
            return super().pull_messages(message_ids)

    strategy = Robust(FedAvg(), grace=grace)
    grid = make_clock_grid({10: math.inf}, kind=LoggingGrid)
    with closing(sqlite3.connect(":memory:")) as database:
        run_on_clock(strategy, grid, 4)
    assert grid.now < 3 * TIMEOUT_S
    assert count_updates(strategy) == [4] * 4
    assert sum("another thread" in line for line in list_warnings(caplog)) == 1


@pytest.mark.parametrize("version", ["0.12.0", "0.13.0"])
def test_a_stored_strategy_has_the_default(version):
    with (Path(__file__).parents[1] / f"data/inputs/saved_servers/{version}.pickle").open("rb") as file:
        stored = upgrade.load(file)
    grid = make_clock_grid({10: math.inf})
    run_on_clock(stored["robust"], grid, 3)
    assert grid.now // TIMEOUT_S == 2
