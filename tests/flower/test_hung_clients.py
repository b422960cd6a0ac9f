"""Without an option, a hung client costs two timeouts, and the user learns who holds a run up."""

import math
import pickle
import random

import numpy as np
import pytest
from flwr.app import Error, Message, RecordDict
from flwr.common import ndarrays_to_parameters
from flwr.server import SimpleClientManager
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow import make_verdict
from byzflow_flower import ClientLoss, Robust, legacy
from byzflow_flower.internals import set_sender
from tests.flower.logs import list_warnings
from tests.flower.older_api import START, StubClientProxy, make_fedavg_with_fit_metrics, make_honest_result
from tests.flower.timed_runs import (
    ROUND_S,
    TIMEOUT_S,
    USUAL_S,
    DecodingGrid,
    OuterWrapper,
    OwnLoop,
    answer_honestly,
    count_updates,
    lose_until,
    make_clock_grid,
    run_on_clock,
)


class OwnTimeout(FedAvg):
    def start(self, driver, arrays, rounds, timeout):
        return super().start(driver, arrays, rounds, timeout=TIMEOUT_S)


def test_a_hung_client_costs_two_timeouts_and_is_named(caplog, tmp_path):
    strategy = Robust(FedAvg(), node_names={10: "Leeds"}, audit_file=tmp_path / "audit.jsonl")
    grid = make_clock_grid({10: math.inf})
    run_on_clock(strategy, grid)
    assert grid.now == 2 * TIMEOUT_S + 5 * ROUND_S
    assert count_updates(strategy) == [4] * 6
    assert {audit.basis["f"] for audit in strategy.audit} == {1}
    assert [time for time, node, _ in grid.sent if node == 10] == [0, 100, 200, 312]
    assert sum("no step waits for Leeds" in line for line in list_warnings(caplog)) == 1
    for source in strategy, tmp_path / "audit.jsonl":
        assert "Leeds" in make_verdict(source).training["delays"]
        assert "grace=" in str(make_verdict(source))
    assert "pull_messages" not in vars(grid)


@pytest.mark.medium
@pytest.mark.parametrize("special", [lose_until(250), lambda step, now: 250 if now == 0 else USUAL_S[step]])
def test_any_answer_brings_a_hung_client_back(special):
    strategy = Robust(FedAvg())
    run_on_clock(strategy, make_clock_grid({10: special}), 9)
    assert count_updates(strategy)[:3] == [4] * 3
    assert count_updates(strategy)[-1] == 5


@pytest.mark.medium
def test_an_error_of_the_superlink_is_no_answer():
    def answer(message):
        if message.metadata.dst_node_id != 10:
            return answer_honestly(message)
        expired = Message(Error(3, "expired"), reply_to=message)
        set_sender(expired, 1)
        return expired

    grid = make_clock_grid({10: lambda step, now: 101}, answer=answer)
    run_on_clock(Robust(FedAvg()), grid)
    assert grid.now == 2 * TIMEOUT_S + 5 * ROUND_S


@pytest.mark.medium
def test_a_client_that_is_only_late_is_still_awaited():
    strategy = Robust(FedAvg(fraction_evaluate=0.0))
    run_on_clock(strategy, make_clock_grid({10: lambda step, now: 105 if now < 200 else 80}), 4)
    assert count_updates(strategy) == [4, 4, 5, 5]


@pytest.mark.medium
def test_rounds_wait_while_half_of_the_nodes_are_silent():
    strategy = Robust(FedAvg())
    grid = make_clock_grid(dict.fromkeys([10, 11, 12], lose_until(400)), count=6)
    run_on_clock(strategy, grid, 3)
    assert count_updates(strategy) == [3, 3, 6]


@pytest.mark.medium
@pytest.mark.parametrize("timeouts", [2, 3, 4])
def test_no_node_is_hung_after_an_outage_of_a_sampled_run(timeouts):
    random.seed(1)
    strategy = Robust(FedAvg(fraction_train=0.3, fraction_evaluate=0.0))
    grid = make_clock_grid(dict.fromkeys(range(10, 30), lose_until(timeouts * TIMEOUT_S)), 20)
    run_on_clock(strategy, grid, timeouts + 4)
    assert count_updates(strategy) == [0] * timeouts + [6] * 4


@pytest.mark.medium
@pytest.mark.parametrize("hung", [[10], [10, 11]])
def test_a_hung_minority_that_is_half_of_a_sample_costs_two_timeouts(hung):
    class FixedSample(FedAvg):
        def configure_train(self, *args):
            messages = super().configure_train(*args)
            return [message for message in messages if message.metadata.dst_node_id > 11]

        def configure_evaluate(self, *args):
            messages = super().configure_evaluate(*args)
            return [message for message in messages if message.metadata.dst_node_id < 10 + 2 * len(hung)]

    grid = make_clock_grid(dict.fromkeys(hung, lose_until(math.inf)), 10)
    run_on_clock(Robust(FixedSample()), grid, 4)
    assert 2 * TIMEOUT_S < grid.now < 3 * TIMEOUT_S


@pytest.mark.medium
@pytest.mark.parametrize("owner", ["class", "instance"])
def test_no_probe_bypasses_the_sending_of_an_app(owner):
    grid = make_clock_grid({10: math.inf}, kind=DecodingGrid if owner == "class" else ClockGrid)
    if owner == "instance":
        grid.send_and_receive = grid.send_and_receive
    run_on_clock(Robust(FedAvg()), grid, 2)
    assert grid.now == 4 * TIMEOUT_S


@pytest.mark.medium
@pytest.mark.parametrize("case", ["own timeout", "own loop", "outer wrapper", "single rounds", "sampled", "validator"])
def test_other_apps_lose_two_timeouts_too(case):
    grid = make_clock_grid({10: lambda step, now: math.inf if now > 5 else 3}, count=10)
    if case == "own timeout":
        run_on_clock(Robust(OwnTimeout()), grid, timeout=None)
    elif case == "own loop":
        run_on_clock(Robust(OwnLoop()), grid)
    elif case == "outer wrapper":
        run_on_clock(OuterWrapper(Robust(FedAvg())), grid)
    elif case == "single rounds":
        strategy = Robust(FedAvg())
        for _ in range(6):
            run_on_clock(strategy, grid, 1)
    else:
        loss = ClientLoss([10]) if case == "validator" else None
        run_on_clock(Robust(FedAvg(fraction_train=0.5), "auto", f=1, server_loss=loss), grid)
    timeouts = 4 if case == "validator" else 2  # a validation may wait before each of the two steps
    assert 2 * TIMEOUT_S < grid.now < timeouts * TIMEOUT_S + 8 * ROUND_S


@pytest.mark.medium
@pytest.mark.parametrize("push", [None, lambda messages: []])
def test_a_grid_that_cannot_push_waits_as_before(push):
    class SendingGrid(ClockGrid):
        push_messages = ClockGrid.push_messages
        pull_messages = ClockGrid.pull_messages

        def send_and_receive(self, messages, *, timeout):
            self.push_messages = super().push_messages
            replies = super().send_and_receive(messages, timeout=timeout)
            self.push_messages = push
            return replies

    strategy = Robust(OwnLoop())
    run_on_clock(strategy, make_clock_grid({10: lose_until(150)}, kind=SendingGrid), 3)
    assert count_updates(strategy) == [4, 4, 5]


@pytest.mark.medium
def test_the_log_names_the_missing_nodes_while_a_step_waits(caplog):
    strategy = Robust(FedAvg())
    copies = []
    with caplog.at_level("INFO", "flwr"):
        grid = make_clock_grid({11: 500})
        run_on_clock(strategy, grid, 1, timeout=math.inf, evaluate_fn=lambda *_: copies.append(pickle.dumps(strategy)))
    waits = [line for line in caplog.messages if "still waiting" in line]
    assert waits == [f"train: after {minutes} min, still waiting for node 11" for minutes in (3, 6)]
    assert "node 11 took 8 min" in make_verdict(pickle.loads(copies[-1])).training["delays"]


def test_a_healthy_run_has_no_word_on_stragglers():
    strategy = Robust(FedAvg())
    model = run_on_clock(strategy, make_clock_grid({10: 30, 11: 10}), 3)
    assert np.array_equal(model, run_on_clock(Robust(FedAvg()), make_clock_grid(), 3))
    assert not {"delays", "seconds", "slow"} & strategy.audit[-1].basis.keys()


def test_the_older_api_names_the_client_for_which_it_waits(caplog):
    grid = make_clock_grid({10: 400}, answer=lambda message: Message(message.content, reply_to=message))
    manager = SimpleClientManager()
    for node in grid.get_node_ids():
        manager.register(StubClientProxy(str(node)))
        manager.all()[str(node)].grid = grid
    strategy = legacy.Robust(make_fedavg_with_fit_metrics())
    with grid.share_clock(), caplog.at_level("INFO", "flwr"):
        sample = strategy.configure_fit(1, ndarrays_to_parameters(START), manager)
        grid.send_and_receive([Message(RecordDict(), int(client.cid), "train") for client, _ in sample])
        strategy.aggregate_fit(1, [(client, make_honest_result(ins.parameters, 0)) for client, ins in sample], [])
    assert "still waiting for node 10" in caplog.text
    assert "node 10" in make_verdict(strategy).training["delays"]
