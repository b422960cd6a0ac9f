"""A federation small enough for tests: each client pulls the model towards a target near the common one."""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import Result, Strategy

from byzflow_flower import LocalGrid

CLIENTS = 7
SHAPES = {"layer.weight": (3, 4), "layer.bias": (4,)}
BATCH_NORM = {
    "norm.running_mean": np.zeros(3, np.float32),
    "norm.running_var": np.ones(3, np.float32),
    "norm.num_batches_tracked": np.array(2**40, np.int64),  # more than float32 can count
    "steps": np.array([250, 7], np.uint8),
}

Update = Callable[[dict[str, np.ndarray], int], dict[str, np.ndarray]]
Answer = Callable[[Message, dict[str, np.ndarray], dict[str, Any]], Message]


def make_target_model(client: int | None = None) -> dict[str, np.ndarray]:
    """Where training leads: the common target, or a client's own, a little off."""
    rng = np.random.default_rng(0)
    common = {name: rng.normal(size=shape).astype(np.float32) for name, shape in SHAPES.items()}
    if client is None:
        return common
    own = np.random.default_rng(1000 + client)
    return {name: (v + 0.05 * own.normal(size=v.shape)).astype(np.float32) for name, v in common.items()}


def make_initial_model(**more: np.ndarray) -> ArrayRecord:
    """The model before training: zeros, and any more arrays."""
    zeros = {name: np.zeros(shape, np.float32) for name, shape in SHAPES.items()}
    return to_record(zeros | more)


def to_record(arrays: Mapping[str, np.ndarray]) -> ArrayRecord:
    return ArrayRecord({name: Array(np.asarray(values)) for name, values in arrays.items()})


def to_numpy(arrays: ArrayRecord) -> dict[str, np.ndarray]:
    return {name: array.numpy() for name, array in arrays.items()}


def make_reply(message: Message, arrays: Mapping[str, np.ndarray] | ArrayRecord, metrics: Mapping[str, Any]) -> Message:
    arrays = arrays if isinstance(arrays, ArrayRecord) else to_record(arrays)
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord(dict(metrics))}), reply_to=message)


def make_client(
    answer: Answer = make_reply, evaluate: Callable[..., Any] | None = None, mods: list[Any] | None = None
) -> ClientApp:
    """An app that trains honestly and then answers as `answer` says, which gets what an honest client would send."""
    app = ClientApp()

    @app.train(mods=mods)
    def handle_train(message: Message, context: Context) -> Message:
        own = make_target_model(int(context.node_config["partition-id"]))
        arrays = to_numpy(message.content["arrays"])
        for name in SHAPES:
            arrays[name] = (arrays[name] + 0.5 * (own[name] - arrays[name])).astype(np.float32)
        for name in arrays.keys() - SHAPES.keys():
            arrays[name] = arrays[name] + np.ones((), arrays[name].dtype)
        loss = float(sum(np.square(own[name] - arrays[name]).sum() for name in SHAPES))
        return answer(message, arrays, {"num-examples": 10, "loss": loss})

    @app.evaluate()
    def handle_evaluate(message: Message, context: Context) -> Message:
        metrics = {"num-examples": 10, "accuracy": 0.5 + 0.01 * int(context.node_config["partition-id"])}
        if evaluate is not None:
            return evaluate(message, metrics)
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    return app


def make_grid(n: int = CLIENTS, hostile: Mapping[int, ClientApp] | None = None, **options: Any) -> LocalGrid:
    """n honest clients, node ids 100, 101, ...; `hostile` replaces some of them, by their place from 0."""
    honest = make_client()
    return LocalGrid({100 + place: (hostile or {}).get(place, honest) for place in range(n)}, **options)


def is_untrained(result):
    """Without a step, Flower's result has the first model."""
    return result.arrays == make_initial_model()


def run_strategy(strategy: Strategy, on: Any, rounds: int = 3, arrays: ArrayRecord | None = None) -> Result:
    return strategy.start(on, arrays or make_initial_model(), num_rounds=rounds)


def measure_target_distance(arrays: ArrayRecord) -> float:
    """From the common target; 4.2 before training, about 0.5 after three rounds."""
    model = to_numpy(arrays)
    with np.errstate(all="ignore"):
        return float(np.sqrt(sum(np.square(model[k].astype(float) - v).sum() for k, v in make_target_model().items())))


def make_client_with_metrics(metrics):
    return make_client(
        lambda message, arrays, _: make_reply(message, arrays, metrics),
        lambda message, _: Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message),
    )


def make_grid_from_update(update: Update, n: int = 5, without_examples: tuple[int, ...] = ()) -> LocalGrid:
    app = ClientApp()

    @app.train()
    def handle_train(message: Message, context: Context) -> Message:
        sent = {name: array.numpy() for name, array in message.content.array_records["arrays"].items()}
        new = to_record(update(sent, int(context.node_config["partition-id"])))
        place = int(context.node_config["partition-id"])
        metrics = MetricRecord({"trained": 0} if place in without_examples else {"num-examples": 5})
        return Message(RecordDict({"arrays": new, "metrics": metrics}), reply_to=message)

    return LocalGrid(dict.fromkeys(range(n), app))


def begin_round(strategy, grid, number):
    """Return the replies of a round that is not yet aggregated."""
    return list(grid.send_and_receive(strategy.configure_train(number, make_initial_model(), ConfigRecord(), grid)))
