"""A server loop that pushes messages and polls for replies gets the run of `send_and_receive`."""

from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg, Strategy, strategy_utils

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.errors import FederationError, SpecError
from byzflow_flower import AttackedGrid, LocalGrid, Robust
from byzflow_flower.digits.client_app import app
from byzflow_flower.digits.server_app import run_federation
from byzflow_flower.digits.settings import Settings
from byzflow_flower.grids import local, pushed_round
from tests.flower.federation import make_client, make_grid, make_initial_model, make_reply, run_strategy, to_numpy

pytestmark = pytest.mark.medium


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(local, "time", clock)
    monkeypatch.setattr(pushed_round, "monotonic", clock.monotonic)
    monkeypatch.setattr(strategy_utils, "monotonic", clock.monotonic)
    monkeypatch.setattr(strategy_utils, "sleep", lambda seconds: setattr(clock, "now", clock.now + seconds))
    return clock


class DelayedGrid(LocalGrid):
    """A node's reply arrives after its delay."""

    def __init__(self, clock, delays):
        super().__init__(dict.fromkeys(range(100, 107), make_client()))
        self.clock, self.delays, self.arrivals = clock, delays, {}

    def push_messages(self, messages):
        ids = super().push_messages(messages)
        for name, message in zip(ids, messages, strict=True):
            self.arrivals[name] = self.clock.now + self.delays.get(message.metadata.dst_node_id, 1)
        return ids

    def pull_messages(self, ids):
        arrived = [name for name in ids if self.arrivals[name] <= self.clock.now]  # KeyError for a second request
        for name in arrived:
            del self.arrivals[name]
        return super().pull_messages(arrived)


def send_at_once(grid):
    """Return a grid on which Flower's loop gets the replies of this one's `send_and_receive`."""
    sending = SendingGrid(grid.grid._apps)
    sending.send_and_receive = grid.send_and_receive
    return sending


def assert_models_close(result, expected):
    for name, values in to_numpy(expected.arrays).items():
        np.testing.assert_allclose(to_numpy(result.arrays)[name], values, atol=1e-4)


@pytest.mark.sweep(quick=0, ci=2)
@pytest.mark.parametrize("attack", ["alie(z=1.5)", "gaussian", "rop", "covert_push", "model_replacement"])
def test_an_attack_is_the_same(attack, clock):
    expected = run_strategy(FedAvg(), send_at_once(AttackedGrid(make_grid(), attack, f=2)))
    for nodes in make_grid(), DelayedGrid(clock, {100: 0, 103: 2, 104: 4}):
        assert_models_close(run_strategy(FedAvg(), AttackedGrid(nodes, attack, f=2)), expected)


@pytest.mark.parametrize("attack", ["one_answer", "sign_flip(scale=4)"])
def test_the_demo_is_the_same(attack, clock, monkeypatch):
    def measure_aggregation_weights():
        settings = Settings("auto", 1, attack, 1, num_server_rounds=1)
        nodes = LocalGrid(dict.fromkeys(range(4), app), run_config=settings.run_config())
        return run_federation(nodes, settings).audit[0].weights

    expected, start = measure_aggregation_weights(), Strategy.start
    monkeypatch.setattr(Strategy, "start", lambda self, grid, **more: start(self, send_at_once(grid), **more))
    assert measure_aggregation_weights() == pytest.approx(expected)
    monkeypatch.setattr(Strategy, "start", lambda self, grid, **more: start(self, grid.grid, **more))
    with pytest.raises(FederationError, match="replaced no reply"):
        measure_aggregation_weights()


@pytest.mark.parametrize("make_strategy", [FedAvg, lambda: Robust(FedAvg(), "mean")])
@pytest.mark.parametrize("late_attacker", [1, 25])
def test_attackers_do_not_wait_for_a_straggler(make_strategy, late_attacker, clock):
    attacked = AttackedGrid(DelayedGrid(clock, {101: late_attacker, 106: 1e9}), "sign_flip", f=2)
    result = make_strategy().start(attacked, make_initial_model(), timeout=100)
    assert_models_close(result, run_strategy(make_strategy(), AttackedGrid(make_grid(6), "sign_flip", f=2)))
    assert len(attacked._pushed_rounds) == 1


@pytest.mark.parametrize("slow_place", [0, 4])
def test_a_slow_client_is_missing_and_nobody_waits_for_it(slow_place, clock):
    def answer_late(*arguments):
        clock.now += 101
        return make_reply(*arguments)

    def make_grid_with_slow_client(**options):
        return AttackedGrid(make_grid(hostile={slow_place: make_client(answer_late)}, **options), "sign_flip", f=2)

    usual, polled = Robust(FedAvg(), "auto", f=2), Robust(FedAvg(), "auto", f=2)
    polled.start(make_grid_with_slow_client(), make_initial_model(), 1, timeout=100)
    assert clock.now < 110
    usual.start(send_at_once(make_grid_with_slow_client()), make_initial_model(), 1, timeout=100)
    assert polled.audit == usual.audit
    assert [entry.node_id for entry in polled.audit[0].rejected] == [100 + slow_place]
    expected = FedAvg().start(send_at_once(make_grid_with_slow_client(timeout=100)), make_initial_model(), timeout=100)
    assert_models_close(run_strategy(FedAvg(), make_grid_with_slow_client(timeout=100)), expected)


def test_replies_can_be_pulled_singly_or_all_at_once():
    attacked = AttackedGrid(make_grid(), "nan", f=6)
    ids = attacked.push_messages(FedAvg().configure_train(1, make_initial_model(), ConfigRecord(), attacked))
    replies = [*attacked.pull_messages(ids[:1]), *attacked.pull_messages()]
    assert sorted(answer.metadata.reply_to_message_id for answer in replies) == ids
    assert sum(np.isnan(to_numpy(answer.content["arrays"])["layer.bias"]).all() for answer in replies) == 6


def test_mistakes_are_errors():
    with pytest.raises(SpecError, match=r"nodes=\[0, 1\]"):
        run_strategy(FedAvg(), AttackedGrid(make_grid(), "nan", nodes=[0, 1]))
    with pytest.raises(SpecError, match=r"timeout .* got 0"):
        make_grid(timeout=0)
