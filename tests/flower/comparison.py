"""Run an app with its strategy alone and inside `Robust`, in either of Flower's APIs, and compare each round."""

import copy
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import Code, EvaluateRes, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, SimpleClientManager
from flwr.server.client_proxy import ClientProxy

from byzflow_flower import LocalGrid, Robust, legacy

SIZES = (12, 20, 30, 45, 60, 90, 150)
STEPS = (2, 9, 3, 7, 4, 12, 5)
CLIENTS = len(SIZES)
OK = Status(Code.OK, "")
Arrays = list[np.ndarray]
Answer = tuple[Any, int, dict[str, Any]]  # arrays or a loss, the number of examples, and metrics


def make_client_data(client: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(client)
    x = rng.normal(0.2 * client - 0.6, 1, (SIZES[client], 4))
    return x, (x @ np.random.default_rng(99).normal(size=(4, 3))).argmax(1)


def make_initial_arrays() -> Arrays:
    return [np.random.default_rng(7).normal(0, 0.5, (4, 3)).astype(np.float32), np.zeros(3, np.float32)]


def predict_probabilities(arrays: Arrays, x: np.ndarray) -> np.ndarray:
    scores = x @ arrays[0] + arrays[1]
    scores = np.exp(scores - scores.max(1, keepdims=True))
    return scores / scores.sum(1, keepdims=True)


def evaluate_client(arrays: Arrays, config: Mapping[str, Any], client: int) -> Answer:
    x, y = make_client_data(client)
    p = predict_probabilities(arrays, x)
    correct = int((p.argmax(1) == y).sum())
    loss = float(-np.log(p[np.arange(len(y)), y] + 1e-12).mean())
    return loss, len(y), {"accuracy": correct / len(y), "correct": correct}


def fit_client(arrays: Arrays, config: Mapping[str, Any], client: int) -> Answer:
    """Softmax regression. Clients differ in their data, their sizes and their numbers of steps."""
    (x, y), (weight, bias, *rest) = make_client_data(client), arrays
    for _ in range(STEPS[client]):
        error = (predict_probabilities([weight, bias], x) - np.eye(3)[y]) / len(y)
        weight, bias = weight - 0.1 * x.T @ error, bias - 0.1 * error.sum(0)
    trained = [weight.astype(np.float32), bias.astype(np.float32), *rest]
    return trained, len(y), {"train_loss": evaluate_client(trained, config, client)[0], "steps": STEPS[client]}


@dataclass(frozen=True)
class StrategyAndClients:
    """A function that makes the strategy, and the clients' two functions. `server` is for the older API."""

    strategy: Callable[[], Any]
    fit: Callable[[Arrays, Mapping[str, Any], int], Answer] = fit_client
    evaluate: Callable[[Arrays, Mapping[str, Any], int], Answer] = evaluate_client
    arrays: Arrays = field(default_factory=make_initial_arrays)
    server: Callable[..., Server] = Server


def run_app(app: StrategyAndClients, rounds: int = 3, *aggregator: str | None, **options: Any) -> list[dict[str, Any]]:
    """Return model, metrics and the strategy's state after each round: inside `Robust` if it has any argument."""
    random.seed(0)
    np.random.seed(0)
    strategy = app.strategy()
    is_older_api = hasattr(strategy, "aggregate_fit")
    outer = (
        (legacy.Robust if is_older_api else Robust)(strategy, *aggregator, **options)
        if aggregator or options
        else strategy
    )
    return (_run_older_api if is_older_api else _run_message_api)(app, outer, strategy, rounds)


def compare_with_robust_mean(app: StrategyAndClients, rounds: int = 3) -> list[str]:
    """Return where the app differs from its twin inside `Robust` with the plain mean."""
    return list_differences(run_app(app, rounds), run_app(app, rounds, "mean", examples_cap=1000))


def list_differences(alone: Any, wrapped: Any, path: str = "") -> list[str]:
    if isinstance(alone, list) and isinstance(wrapped, list) and len(alone) == len(wrapped):
        alone, wrapped = dict(enumerate(alone)), dict(enumerate(wrapped))
    if isinstance(alone, dict) and isinstance(wrapped, dict):
        names = [name for name in {**alone, **wrapped} if not str(name).startswith("robust-")]
        return [
            place for name in names for place in list_differences(alone.get(name), wrapped.get(name), f"{path}/{name}")
        ]
    if all(isinstance(value, np.ndarray | np.number | float | int) for value in (alone, wrapped)):
        return [] if np.shape(alone) == np.shape(wrapped) and np.allclose(alone, wrapped, 1e-4, 1e-5) else [path]
    return [] if type(alone) is type(wrapped) and alone == wrapped else [path]


def measure_attacker_influence(app: StrategyAndClients, rounds: int = 2, **options: Any) -> float:
    """Return the most that one client with extreme values moves the model, as a share of the honest clients' range.

    That range is the diagonal of the box around the models that the strategy makes alone if all clients are the same
    honest one. The aggregator is the default with f = 1. `options` are further arguments of `Robust`.
    """

    def train_flat_model(variant: StrategyAndClients, **settings: Any) -> np.ndarray:
        return np.concatenate([array.ravel() for array in run_app(variant, rounds, **settings)[-1]["model"]])

    def make_clients_identical(client: int) -> StrategyAndClients:
        return replace(
            app,
            fit=lambda arrays, config, _: app.fit(arrays, config, client),
            evaluate=lambda arrays, config, _: app.evaluate(arrays, config, client),
        )

    honest = train_flat_model(app, f=1, **options)
    diagonal = np.linalg.norm(
        np.ptp([train_flat_model(make_clients_identical(client)) for client in range(CLIENTS)], axis=0)
    )
    attacked = [
        train_flat_model(
            replace(
                app,
                fit=_make_first_client_extreme(app.fit, *values),
                evaluate=_make_first_client_extreme(app.evaluate, *values),
            ),
            f=1,
            **options,
        )
        for values in ((1e30, 1e30), (-1e6, 1e-30), (1e6, -1e12), (None, 1e12), (None, 0.0), (None, np.nan))
    ]
    return float(np.max(np.linalg.norm(attacked - honest, axis=1)) / diagonal)


def _make_first_client_extreme(
    answer: Callable[..., Answer], weight: float | None, number: float
) -> Callable[..., Answer]:
    """Client 0 sends `weight` in all arrays, or its honest ones for None, and `number` in all other fields."""

    def replace_with_extreme(value: Any) -> Any:
        if isinstance(value, list):
            return [replace_with_extreme(item) for item in value]
        if isinstance(value, np.ndarray):
            return value if weight is None or value.dtype.kind != "f" else np.full_like(value, weight)
        if isinstance(value, str | bytes):
            return type(value)(b"1e30")
        return not value if isinstance(value, bool) else number

    def answer_with_extremes(arrays: Arrays, config: Mapping[str, Any], client: int) -> Answer:
        first, examples, metrics = answer(arrays, config, client)
        if client:
            return first, examples, metrics
        return (
            replace_with_extreme(first),
            10**12,
            {name: replace_with_extreme(value) for name, value in metrics.items()},
        )

    return answer_with_extremes


def _to_plain_values(value: Any, depth: int = 0) -> Any:
    """Return a copy of a value as numbers, arrays, lists and dictionaries. Functions and the like become None."""
    if isinstance(value, Array):
        return value.numpy()
    if isinstance(value, np.ndarray | np.number | bool | int | float | str | bytes):
        return copy.copy(value)
    if hasattr(value, "tensors"):
        return parameters_to_ndarrays(value)
    if hasattr(value, "state_dict"):
        return {name: np.array(tensor) for name, tensor in value.state_dict().items()}
    if isinstance(value, list | tuple):
        return [_to_plain_values(item, depth) for item in value]
    if isinstance(value, Mapping):
        return {name: _to_plain_values(item, depth) for name, item in value.items()}
    return (
        _to_plain_values(vars(value), depth + 1)
        if hasattr(value, "__dict__") and not callable(value) and depth < 3
        else None
    )


def _run_message_api(app: StrategyAndClients, outer: Any, strategy: Any, rounds: int) -> list[dict[str, Any]]:
    def make_metric_records(examples: int, metrics: Mapping[str, Any]) -> dict[str, Any]:
        others = {name: value for name, value in metrics.items() if isinstance(value, bool | str | bytes)}
        numbers = {"num-examples": examples, **{name: value for name, value in metrics.items() if name not in others}}
        return {"metrics": MetricRecord(numbers), **({"info": ConfigRecord(others)} if others else {})}

    client = ClientApp()

    @client.train()
    def handle_train(message: Message, context: Any) -> Message:
        content = message.content
        arrays, *rest = app.fit(content["arrays"].to_numpy_ndarrays(), content["config"], context.node_id - 1)
        return Message(RecordDict({"arrays": ArrayRecord(arrays), **make_metric_records(*rest)}), reply_to=message)

    @client.evaluate()
    def handle_evaluate(message: Message, context: Any) -> Message:
        content = message.content
        loss, n, metrics = app.evaluate(content["arrays"].to_numpy_ndarrays(), content["config"], context.node_id - 1)
        return Message(RecordDict(make_metric_records(n, {"loss": loss, **metrics})), reply_to=message)

    history = []

    def record_round(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        history.append({"model": arrays.to_numpy_ndarrays(), "state": _to_plain_values(strategy)})
        return MetricRecord(evaluate_client(history[-1]["model"], {}, CLIENTS - 1)[2])

    grid = LocalGrid(dict.fromkeys(range(1, CLIENTS + 1), client))
    result = outer.start(grid, ArrayRecord(list(app.arrays)), num_rounds=rounds, evaluate_fn=record_round)
    for number, entry in enumerate(history):
        entry["train"] = _to_plain_values(result.train_metrics_clientapp.get(number))
        entry["evaluate"] = _to_plain_values(result.evaluate_metrics_clientapp.get(number))
    return history[1:]


class _InProcessClient(ClientProxy):
    get_properties = get_parameters = reconnect = None

    def __init__(self, client: int, app: StrategyAndClients) -> None:
        super().__init__(str(client + 1))
        self.client, self.app = client, app

    def fit(self, ins: Any, timeout: Any = None, group_id: Any = None) -> FitRes:
        arrays, *rest = self.app.fit(parameters_to_ndarrays(ins.parameters), ins.config, self.client)
        return FitRes(OK, ndarrays_to_parameters(arrays), *rest)

    def evaluate(self, ins: Any, timeout: Any = None, group_id: Any = None) -> EvaluateRes:
        return EvaluateRes(OK, *self.app.evaluate(parameters_to_ndarrays(ins.parameters), ins.config, self.client))


def _run_older_api(app: StrategyAndClients, outer: Any, strategy: Any, rounds: int) -> list[dict[str, Any]]:
    clients = SimpleClientManager()
    for client in range(CLIENTS):
        clients.register(_InProcessClient(client, app))
    server = app.server(client_manager=clients, strategy=outer)
    server.set_max_workers(1)  # the clients reply in their order
    server.parameters = outer.initialize_parameters(clients) or ndarrays_to_parameters(app.arrays)
    history = []
    for number in range(1, rounds + 1):
        parameters, metrics, _ = server.fit_round(number, None)
        server.parameters = parameters or server.parameters
        evaluated = (server.evaluate_round(number, None) or ())[:2]
        entry = {"model": server.parameters, "train": metrics, "evaluate": evaluated, "state": strategy}
        history.append(_to_plain_values(entry))
    return history
