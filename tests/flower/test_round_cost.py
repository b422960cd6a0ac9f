"""The work of a round, counted in byzflow's lines and in calls: linear in the clients, and alike in each round."""

import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from flwr import common
from flwr.app import Message, RecordDict
from flwr.serverapp.strategy import FedAvg
from safetensors import safe_open

import byzflow
import byzflow_aggregators
import byzflow_flower
from byzflow.checkpoints import history_file
from byzflow.verdicts import round_log
from byzflow_aggregators.auto.adaptive_mean import AdaptiveMean
from byzflow_flower import Robust, internals, legacy
from byzflow_flower.robust.waits.stragglers import Stragglers
from tests.flower.federation import make_grid, make_initial_model, run_strategy
from tests.flower.older_api import START, make_client_manager, make_fedavg_with_fit_metrics, run_fit_rounds

pytestmark = pytest.mark.medium
SOURCES = tuple(str(Path(package.__file__).parent) for package in (byzflow, byzflow_aggregators, byzflow_flower))


@contextmanager
def count_lines():
    """Yield a list whose last number counts the lines. A comprehension counts once for each item."""
    counts = [0]

    def count_line(frame, event, argument):
        counts[-1] += 1
        return count_line

    previous = sys.gettrace()
    sys.settrace(lambda frame, *_: count_line if frame.f_code.co_filename.startswith(SOURCES) else None)
    try:
        yield counts
    finally:
        sys.settrace(previous)


def test_a_checkpoint_has_as_many_tensors_for_ten_times_the_clients(tmp_path):
    counts = []
    for clients in 10, 100:
        folder = tmp_path / str(clients)
        run_strategy(Robust(FedAvg(fraction_evaluate=0.0), checkpoint=folder), make_grid(clients), rounds=2)
        with safe_open(folder / "flower.safetensors", "np") as file:
            counts.append(len(file.keys()))
    assert counts[1] < 1.5 * counts[0]


def test_a_checkpoint_makes_no_round_judge_the_absent_clients_again(tmp_path, monkeypatch):
    explain = Mock(return_value=None)
    monkeypatch.setattr(AdaptiveMean, "explain_exclusion", lambda *args: explain())
    calls = []
    for checkpoint in None, tmp_path:
        explain.reset_mock()
        strategy = Robust(FedAvg(fraction_train=0.1, fraction_evaluate=0.0), checkpoint=checkpoint)
        run_strategy(strategy, make_grid(100), rounds=10)
        calls.append(explain.call_count)
    assert 0 < calls[1] < 1.25 * calls[0]


def test_a_late_round_runs_and_writes_no_more_than_an_early_one(tmp_path, monkeypatch):
    monkeypatch.setattr(history_file, "MAX_HELD_ROUNDS", 3)
    sizes = []

    def note_round(number, arrays):
        lines.append(0)
        sizes.append((tmp_path / "flower.safetensors").stat().st_size if number else 0)

    strategy = Robust(FedAvg(), checkpoint=tmp_path, keep_checkpoints=True, audit_file=tmp_path / "audit.jsonl")
    with count_lines() as lines:
        strategy.start(make_grid(4), make_initial_model(), 50, evaluate_fn=note_round)
    assert np.median(lines[-10:]) < 1.1 * np.median(lines[5:10])
    assert max(sizes[-10:]) < 1.1 * max(sizes[:10])


def test_a_late_state_of_a_server_takes_no_more_work_than_an_early_one(monkeypatch):
    monkeypatch.setattr(round_log, "MAX_STORED_ENTRIES", 100)
    server = byzflow.RobustServer()
    generator = np.random.default_rng(0)
    work = []
    for _ in range(60):
        server.aggregate(dict(enumerate(1 + generator.normal(size=(5, 8)))), start=0)
        with count_lines() as lines:
            server.state_dict()
        work += lines
    assert work[-1] < 1.2 * work[10]


def test_the_older_api_decodes_the_sent_model_once(monkeypatch):
    decode = Mock(wraps=np.load)
    monkeypatch.setattr(np, "load", decode)
    strategy = legacy.Robust(make_fedavg_with_fit_metrics())
    for configure in strategy.configure_fit, strategy.configure_evaluate:
        decode.reset_mock()
        assert len(configure(1, common.ndarrays_to_parameters(START), make_client_manager())) > 1
        assert decode.call_count == len(START)


def test_the_older_api_is_linear_in_clients_whose_ids_are_no_numbers():
    work = []
    for clients in 20, 20, 200:  # the first run also imports modules
        strategy = legacy.Robust(make_fedavg_with_fit_metrics())
        with count_lines() as lines:
            run_fit_rounds(strategy, rounds=1, cids=[f"site {number}" for number in range(clients)])
        work += lines
    assert work[2] < 10 * work[1]


@pytest.mark.parametrize("cids", [["2", "a", "b"], ["a", "1", "b", "3"]])
def test_a_numbered_client_shares_its_node_with_no_other(cids):
    strategy = legacy.Robust(make_fedavg_with_fit_metrics())
    run_fit_rounds(strategy, cids=cids)
    assert sorted(strategy.clients[node] for node in strategy.audit[-1].weights) == sorted(cids)


def test_the_wait_for_a_step_is_linear_in_its_timely_and_its_missing_clients():
    internals.set_server_identity()
    work = []
    for clients in 20, 200:
        messages = [Message(RecordDict(), node, "train") for node in range(clients)]
        grid = Mock(spec=["push_messages"], push_messages=lambda sent: [str(id(message)) for message in sent])
        stragglers = Stragglers()
        stragglers.begin_step("train", messages, grid, range(clients))
        stragglers.push_requests("train", messages[::2])
        replies = [Message(RecordDict(), reply_to=message) for message in messages[1::2]]
        with count_lines() as lines:
            stragglers.finish_step(stragglers.step, replies)
        assert len(stragglers.requests) == len(replies)
        work += lines
    assert work[1] < 10 * work[0]
