"""Clients that connect after the server has started, leave and return. A wrong setting still ends the run."""

import re

import pytest
from flwr.app import Message, RecordDict
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.server import SimpleClientManager
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import sample_nodes

from byzflow.errors import FederationError, TooFewClients
from byzflow_flower import AttackedGrid, LocalGrid, Robust, legacy
from byzflow_flower.robust.waits import waiting
from tests.flower.federation import make_client, make_grid, make_reply, measure_target_distance, run_strategy
from tests.flower.older_api import START, StubClientProxy
from tests.flower.unreliable_grids import make_deployment_grid, make_variable_size_grid


def count_clients_per_round(audits):
    return [len(audit.weights) for audit in audits]


class FedAvgSubclass(FedAvg):
    def configure_train(self, *args):
        return super().configure_train(*args)


class CustomSamplingFedAvg(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        size = max(int(len(list(grid.get_node_ids())) * self.fraction_train), self.min_train_nodes)
        nodes, _ = sample_nodes(grid, self.min_available_nodes, size)
        return [Message(RecordDict({"arrays": arrays, "config": config}), node, "train") for node in nodes]


@pytest.mark.sweep(quick=1, ci=6)
@pytest.mark.parametrize("kind", [FedAvg, FedAvgSubclass, CustomSamplingFedAvg])
@pytest.mark.parametrize(
    ("settings", "f", "sampled"),
    [({}, 2, 5), ({"min_available_nodes": 8}, 2, 8), ({"fraction_train": 0.5}, 2, 5), ({}, "auto", 3)],
)
def test_the_first_round_waits_and_says_so(kind, settings, f, sampled, node_wait_clock, caplog):
    robust = Robust(kind(fraction_evaluate=0.0, **settings), f=f)
    with caplog.at_level("INFO", "flwr"):
        run_strategy(robust, make_deployment_grid(lambda: node_wait_clock.now / 100), 1)
    assert count_clients_per_round(robust.audit) == [sampled]
    assert "configure_train: 2 nodes are connected" in caplog.text


def test_an_evaluation_waits_before_it_samples(node_wait_clock):
    nodes = make_variable_size_grid(lambda: 8 if node_wait_clock.now > 500 else 1)
    robust = Robust(FedAvg(fraction_train=0.0, min_available_nodes=6), f=2)
    run_strategy(robust, nodes, 1)
    assert len(robust._run.nodes.asked["evaluate"]) == 8


@pytest.mark.parametrize(("return_time", "sampled", "seconds"), [(60, 7, 60), (1e9, 3, waiting.RETURN_SECONDS)])
def test_later_rounds_wait_once_for_nodes_that_have_left(return_time, sampled, seconds, node_wait_clock):
    robust = Robust(FedAvg(fraction_evaluate=0.0), f=2)
    run_strategy(
        robust, make_deployment_grid(lambda: 3 if robust.audit and node_wait_clock.now < return_time else 7), 3
    )
    assert (count_clients_per_round(robust.audit), node_wait_clock.now) == ([7, sampled, sampled], seconds)


def test_a_resumed_run_waits_for_the_f_that_it_had_and_a_finished_one_for_nobody(tmp_path, node_wait_clock):
    def resume_and_count_clients(nodes, rounds):
        robust = Robust(FedAvg(fraction_evaluate=0.0), f="auto", checkpoint=tmp_path)
        run_strategy(robust, nodes, rounds)
        return count_clients_per_round(robust.audit)

    assert resume_and_count_clients(make_deployment_grid(lambda: 20), 1) == [20]
    node_wait_clock.now = 0
    assert (resume_and_count_clients(make_deployment_grid(lambda: 2), 1), node_wait_clock.now) == ([], 0)
    assert resume_and_count_clients(make_deployment_grid(lambda: node_wait_clock.now), 2) == [9]


@pytest.mark.parametrize(
    ("nodes", "fraction", "seconds"),
    [
        (lambda: make_grid(4), 1, 0),
        (lambda: AttackedGrid(make_grid(4), "sign_flip", f=1), 1, 0),
        (lambda: make_variable_size_grid(lambda: 4, "InMemoryGrid"), 1, waiting.SIMULATION_SECONDS),
        (lambda: make_variable_size_grid(lambda: 4), 1, waiting.SHORT_SECONDS),
        (lambda: make_deployment_grid(lambda: 10), 0.001, waiting.SHORT_SECONDS),
        (lambda: make_deployment_grid(lambda: 10), 0.01, waiting.DEPLOYMENT_SECONDS),
        (lambda: make_deployment_grid(lambda: 4), 1, waiting.DEPLOYMENT_SECONDS),
    ],
)
def test_each_wait_ends(nodes, fraction, seconds, node_wait_clock, monkeypatch):
    monkeypatch.setattr(waiting, "POLL_SECONDS", 2 if seconds < 100 else 100)
    with pytest.raises(TooFewClients):
        run_strategy(Robust(FedAvg(fraction_train=fraction), f=2), nodes())
    assert node_wait_clock.now == seconds


def test_a_resumed_run_bears_a_node_without_a_size_but_not_a_new_federation(tmp_path, caplog):
    def resume_with_sizes(nodes, rounds):
        sizes = dict.fromkeys(range(6), 10)
        run_strategy(Robust(FedAvg(), "bounded_mean", f=1, sizes=sizes, checkpoint=tmp_path), nodes, rounds)

    resume_with_sizes(make_deployment_grid(lambda: 6), 1)
    with pytest.raises(FederationError, match="sizes lacks the connected nodes"):
        resume_with_sizes(make_grid(6), 2)
    resume_with_sizes(make_deployment_grid(lambda: 7), 2)
    assert re.search(r"lacks.*new nodes 6", caplog.text)


def test_the_older_api_waits_long_for_the_first_client_of_any_strategy(node_wait_clock):
    class AllClientsFedAvg(OlderFedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            return [(client, FitIns(parameters, {})) for client in client_manager.all().values()]

    clients, seven = SimpleClientManager(), {str(cid): StubClientProxy(str(cid)) for cid in range(7)}
    clients.all = lambda: seven if node_wait_clock.now > 100 else {}
    assert len(legacy.Robust(AllClientsFedAvg(), f=2).configure_fit(1, ndarrays_to_parameters(START), clients)) == 7


def test_a_minimum_that_a_local_grid_never_reaches_is_an_error():
    with pytest.raises(FederationError, match=r"7 nodes.*min_available_nodes is 8"):
        run_strategy(Robust(FedAvg(min_available_nodes=8), f=2), make_grid(7))


@pytest.mark.parametrize(("step", "minimum", "sampled"), [("fit", 2, 5), ("fit", 8, 8), ("evaluate", 8, 8)])
def test_the_older_api_waits_too(step, minimum, sampled, node_wait_clock):
    clients = SimpleClientManager()
    node_wait_clock.sleep = lambda seconds: clients.register(StubClientProxy(str(len(clients))))
    clients.wait_for = lambda count: len(clients) >= count
    robust = legacy.Robust(OlderFedAvg(min_available_clients=minimum), f=2)
    assert len(getattr(robust, f"configure_{step}")(1, ndarrays_to_parameters(START), clients)) == sampled


def test_a_share_of_the_nodes_is_taken_when_the_last_one_has_connected(node_wait_clock):
    attacker = make_client(
        lambda message, arrays, metrics: make_reply(message, {k: v + 1000 for k, v in arrays.items()}, metrics)
    )
    members = {"get_node_ids": lambda self: list(range(min(10, 2 + int(node_wait_clock.now / 2))))}
    nodes = type("Late", (LocalGrid,), members)(
        {node: attacker if node in (0, 2) else make_client() for node in range(10)}
    )
    robust = Robust(FedAvg(fraction_evaluate=0.0), f="auto", fraction=0.2)
    assert measure_target_distance(run_strategy(robust, nodes, 1).arrays) < 4
    assert (robust.f, count_clients_per_round(robust.audit)) == (2, [10])


@pytest.mark.parametrize(
    ("nodes", "options", "seconds", "warns"),
    [
        (lambda: make_grid(7), {}, 0, False),
        (lambda: make_variable_size_grid(lambda: 7, "InMemoryGrid"), {}, waiting.SIMULATION_SECONDS, False),
        (lambda: make_deployment_grid(lambda: 7), {}, waiting.QUIET_SECONDS, True),
        (lambda: make_deployment_grid(lambda: 7), {"min_available_nodes": 5}, waiting.QUIET_SECONDS, False),
    ],
)
def test_a_share_warns_where_more_nodes_may_come(nodes, options, seconds, warns, node_wait_clock, caplog):
    run_strategy(Robust(FedAvg(**options), f="auto"), nodes(), 2)
    assert node_wait_clock.now == seconds
    assert caplog.text.count("set min_available_nodes") == warns


def test_a_share_warns_once_when_more_nodes_have_come(caplog):
    robust = Robust(FedAvg(fraction_evaluate=0.0, min_available_nodes=3), f="auto")
    run_strategy(robust, make_deployment_grid(lambda: 4 + 5 * len(robust.audit)), 3)
    assert caplog.text.count("only 4 so far") == caplog.text.count("set min_available_nodes") == 1


def test_new_nodes_cannot_put_off_the_first_round_for_ever(node_wait_clock):
    assert waiting.wait_for_last_node(lambda: range(int(node_wait_clock.now)), make_deployment_grid(lambda: 1))
    assert node_wait_clock.now == waiting.MAX_ARRIVAL_SECONDS


def test_the_older_api_waits_for_the_last_client_too(node_wait_clock, caplog):
    clients, ten = SimpleClientManager(), {str(cid): StubClientProxy(str(cid)) for cid in range(10)}

    def advance_clock_and_connect(seconds):
        node_wait_clock.now += seconds
        clients.register(ten[str(min(9, int(node_wait_clock.now)))])

    node_wait_clock.sleep = advance_clock_and_connect
    robust = legacy.Robust(OlderFedAvg(), f="auto")
    assert len(robust.configure_fit(1, ndarrays_to_parameters(START), clients)) == 10
    assert robust.robust.f == 2
    assert "set min_available_clients" in caplog.text
