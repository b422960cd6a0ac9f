"""Clients and a server loop for Flower's older strategy API."""

from collections.abc import Callable, Mapping

import numpy as np
from flwr.common import Code, FitRes, Parameters, Scalar, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import SimpleClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg, Strategy

CLIENTS = 7
OK = Status(Code.OK, "")
START = [np.zeros((3, 4), np.float32), np.zeros(4, np.float32), np.array([5], np.int64)]
ResultChange = Callable[[FitRes], FitRes]


class StubClientProxy(ClientProxy):
    """Has only an id. The tests make its results."""

    get_properties = get_parameters = fit = evaluate = reconnect = None  # type: ignore[assignment]


StubClientProxy.__abstractmethods__ = frozenset()  # type: ignore[attr-defined]


def make_client_manager(cids: list[str] | None = None) -> SimpleClientManager:
    clients = SimpleClientManager()
    for cid in cids or [str(100 + place) for place in range(CLIENTS)]:
        clients.register(StubClientProxy(cid))
    return clients


def make_client_target(place: int) -> list[np.ndarray]:
    rng = np.random.default_rng(place)
    return [np.float32(1 + 0.1 * rng.normal(size=START[0].shape)), np.float32(0.1 * rng.normal(size=START[1].shape))]


def make_honest_result(parameters: Parameters, place: int) -> FitRes:
    first, second, counter = parameters_to_ndarrays(parameters)
    goal = make_client_target(place)
    arrays = [(first + (goal[0] - first) / 2), (second + (goal[1] - second) / 2), counter + 1]
    return FitRes(OK, ndarrays_to_parameters(arrays), 10, {"accuracy": 0.5 + place / 100, "note": "text"})


def run_fit_rounds(
    strategy: Strategy, rounds: int = 3, lies: Mapping[int, ResultChange] | None = None, cids: list[str] | None = None
):
    """What flwr.server.Server does in its rounds."""
    clients = make_client_manager(cids)
    parameters = strategy.initialize_parameters(clients) or ndarrays_to_parameters(START)
    reported: dict[str, Scalar] = {}
    for server_round in range(1, rounds + 1):
        results = []
        for client, ins in strategy.configure_fit(server_round, parameters, clients):
            place = list(clients.all()).index(client.cid)
            result = make_honest_result(ins.parameters, place)
            results.append((client, (lies or {}).get(place, lambda same: same)(result)))
        new, reported = strategy.aggregate_fit(server_round, results, [])
        parameters = new or parameters
    return parameters_to_ndarrays(parameters), reported


def make_fedavg_with_fit_metrics(**more) -> FedAvg:
    return FedAvg(min_fit_clients=2, fit_metrics_aggregation_fn=lambda all_: {"n": len(all_), **all_[0][1]}, **more)
