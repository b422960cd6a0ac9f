"""`Robust(strategy)` and `RobustServer()` are "auto" for a fifth of the members."""

import logging
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from flwr.common import GetParametersRes, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import ByzflowError
from byzflow_flower import ClientLoss, Robust, legacy
from tests.flower.federation import make_client, make_grid, make_reply, measure_target_distance, run_strategy, to_numpy
from tests.flower.logs import list_warnings
from tests.flower.older_api import OK, make_client_manager

ATTACKER = make_client(lambda message, arrays, metrics: make_reply(message, scale_arrays(arrays, -9), metrics))


def scale_arrays(arrays, factor):
    return {name: factor * array for name, array in arrays.items()}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("clients", "f", "rule"), [(3, 1, None), (5, 1, "auto"), (6, 2, "direction_filter | auto"), (15, 3, None)]
)
def test_it_equals_auto_with_a_fifth_rounded_up(clients, f, rule, caplog):
    with caplog.at_level(logging.INFO, "flwr"):
        result = run_strategy(Robust(FedAvg(), rule), make_grid(clients, {1: ATTACKER}), 4)
    assert caplog.text.count(f"up to f={f} of {clients} participants") == 1
    expected = run_strategy(Robust(FedAvg(), rule or "auto", f=f), make_grid(clients, {1: ATTACKER}), 4)
    np.testing.assert_equal(to_numpy(result.arrays), to_numpy(expected.arrays))


def test_client_loss_needs_no_f():
    strategy = Robust(FedAvg(), server_loss=ClientLoss([100], metric="accuracy"))
    run_strategy(strategy, make_grid(10), 1)
    assert strategy.f == 2


def test_a_small_sample_gets_its_largest_minority_and_a_warning(caplog):
    strategy = Robust(FedAvg(fraction_train=0.25))
    run_strategy(strategy, make_grid(20))
    assert strategy.f == 2
    (line,) = [line for line in list_warnings(caplog) if "chance" in line]
    assert "a chance of 3.2 %" in line  # of three or four among five, if four of twenty are faulty
    assert "ask at least 9" in line


def test_two_clients_are_refused():
    with pytest.raises(ByzflowError, match="3"):
        run_strategy(Robust(FedAvg()), make_grid(2))


def test_a_resumed_server_keeps_its_f_for_fewer_senders(caplog):
    updates = dict(enumerate(1 + 0.5 * torch.randn(11, 40, generator=torch.Generator().manual_seed(0))))
    servers = byzflow.RobustServer(), byzflow.RobustServer("adaptive_mean", f=3)
    for server in servers:
        server.aggregate(updates, start=0)
    resumed = byzflow.RobustServer()
    resumed.load_state_dict(servers[0].state_dict())
    fewer = {site: updates[site] for site in range(5)}
    torch.testing.assert_close(resumed.aggregate(fewer, start=0).value, servers[1].aggregate(fewer, start=0).value)


@pytest.mark.parametrize(
    ("config", "uses_loss"),
    [({}, True), ({"aggregator": "auto"}, True), ({"aggregator": "median"}, False), ({"robust-f": 0}, False)],
)
def test_the_run_config_drops_a_loss_that_its_aggregator_does_not_use(config, uses_loss, caplog):
    calls = []

    def compute_loss(arrays):
        calls.append(1)
        return measure_target_distance(arrays)

    with caplog.at_level(logging.INFO, "flwr"):
        strategy = Robust.from_run_config(FedAvg(), config, server_loss=compute_loss, max_validated=4)
    run_strategy(strategy, make_grid(), 1)
    assert bool(calls) == uses_loss
    assert ("ignores server_loss and max_validated" in caplog.text) != uses_loss


@pytest.mark.medium
def test_registered_names_are_used_if_they_are_plain_and_unique():
    grid = make_grid(5, {1: ATTACKER})
    names = {100: "Oslo", 101: "Bern", 102: "Bern", 103: "a\x1b[2J", 104: "Riga"}
    grid.get_nodes = lambda: [SimpleNamespace(node_id=node, name=name) for node, name in names.items()]
    strategy = Robust(FedAvg())
    run_strategy(strategy, grid, 8)
    assert "suspect: Bern" in str(byzflow.make_verdict(strategy))
    assert strategy.audit[-1].names == {100: "Oslo", 101: "Bern", 104: "Riga"}
    strategy = Robust(FedAvg(), node_names={101: "Lyon"})
    run_strategy(strategy, grid, 8)
    assert "suspect: Lyon" in str(byzflow.make_verdict(strategy))


def test_a_registered_name_passes_to_the_new_id_of_its_site():
    grid = make_grid(5)
    grid.get_node_ids = lambda: [100, 101, 102, 103 if len(strategy.audit) < 2 else 104]
    grid.get_nodes = lambda: [SimpleNamespace(node_id=grid.get_node_ids()[-1], name="Leeds")]
    strategy = Robust(FedAvg(fraction_evaluate=0.0))
    run_strategy(strategy, grid, 4)
    assert strategy.audit[-1].names == {104: "Leeds"}
    assert byzflow.make_verdict(strategy).participants == 4


@pytest.mark.parametrize("factor", [0, 50, np.nan])
def test_one_faulty_client_does_not_supply_the_first_model(factor, caplog, monkeypatch):
    manager = make_client_manager(list("abc"))
    monkeypatch.setattr("random.sample", lambda cids, count: ["a"])
    for seed, client in enumerate(manager.all().values()):
        weights = np.random.default_rng(seed).normal(size=(10, 10)) * (1 if seed else factor)
        result = GetParametersRes(OK, ndarrays_to_parameters([weights]))
        client.get_parameters = lambda result=result, **_: result
    (weights,) = parameters_to_ndarrays(legacy.Robust(older.FedAvg()).initialize_parameters(manager))
    assert 0.8 < weights.std() < 1.2
    assert "initial_parameters" in list_warnings(caplog)[-1]
