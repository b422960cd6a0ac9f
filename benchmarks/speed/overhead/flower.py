"""Flower's strategies: a whole round of a large federation, and the server's steps for some models."""

import math
import random
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import Code, EvaluateRes, FitRes, Status
from flwr.server import SimpleClientManager
from flwr.server import strategy as older_api
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.serverapp.strategy import FedAvg

from benchmarks.speed.overhead.timing import Row, Size
from benchmarks.speed.recommended_round import CASES, Case, Clients, make_layers, time_rounds
from byzflow_flower import LocalGrid, Robust, legacy
from byzflow_flower.arrays.parameters import to_parameters

SAMPLED_SHARE = 0.01
LEGACY_LAYERS = 8
LEGACY_WIDTH = 100
OK = Status(Code.OK, "")
app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    (model,) = message.content.array_records["arrays"].to_numpy_ndarrays()
    generator = np.random.default_rng([int(message.content.config_records["config"]["server-round"]), context.node_id])
    step = 0.1 * (1 - model) + 0.05 * generator.standard_normal(model.size, np.float32)
    metrics = MetricRecord({"num-examples": 10})
    return Message(RecordDict({"arrays": ArrayRecord([model + step]), "metrics": metrics}), reply_to=message)


def time_sampled_run(size: Size, is_robust: bool = True) -> list[float]:
    """Return the seconds of each whole round, in which a hundredth of the clients takes a trivial step."""
    random.seed(0)
    times: list[float] = []
    grid = LocalGrid(dict.fromkeys(range(1, size.clients + 1), app))
    model = ArrayRecord({"0": Array(np.zeros(size.numbers, np.float32))})
    strategy: Any = FedAvg(fraction_train=SAMPLED_SHARE, fraction_evaluate=0.0)
    with TemporaryDirectory() as folder:
        if is_robust:
            strategy = Robust(strategy, checkpoint=folder, audit_file=Path(folder, "audit.jsonl"))
        strategy.start(grid, model, size.rounds, evaluate_fn=lambda *_: times.append(time.process_time()))
    return [end - start for start, end in pairwise(times)]


def time_older_api(size: Size, is_robust: bool = True) -> Iterator[float]:
    """Yield the server's seconds in each round of training and evaluation, for a model of 16 arrays."""
    layer = (max(size.numbers // LEGACY_LAYERS // (LEGACY_WIDTH + 1), 1), LEGACY_WIDTH)
    clients = Clients(Case("", make_layers(*[layer] * LEGACY_LAYERS), size.clients))
    manager = SimpleClientManager()
    for node in range(size.clients):
        manager.register(GridClientProxy(node + 1, LocalGrid({}), run_id=1))
    strategy: Any = older_api.FedAvg(fit_metrics_aggregation_fn=lambda metrics: {})
    if is_robust:
        strategy = legacy.Robust(strategy)
    model = clients.make_first_model()
    evaluation = EvaluateRes(OK, 0.5, 100, {})
    for number in range(1, size.rounds + 1):
        fits = [FitRes(OK, to_parameters(trained), 100, {}) for trained in clients.train_round(model)]
        start = time.process_time()
        instructions = strategy.configure_fit(number, to_parameters(model), manager)
        results = [(client, fits[client.node_id - 1]) for client, _ in instructions]
        parameters, _ = strategy.aggregate_fit(number, results, [])
        instructions = strategy.configure_evaluate(number, parameters, manager)
        strategy.aggregate_evaluate(number, [(client, evaluation) for client, _ in instructions], [])
        yield time.process_time() - start
        for array, data in zip(model.values(), parameters.tensors, strict=True):
            array.data = data


def make_model_row(case: Case) -> Row:
    """Return the row of a model's `aggregate_train`. A smaller size has a model of one layer in its place."""
    numbers = sum(map(math.prod, case.shapes.values()))

    def time_model(size: Size, is_robust: bool = True) -> Iterator[float]:
        shapes = case.shapes if size.numbers == numbers else make_layers((1, size.numbers))
        strategy = Robust(FedAvg()) if is_robust else FedAvg()
        return time_rounds(strategy, replace(case, shapes=shapes, clients=size.clients), size.rounds)

    name = f"`Robust`, {case.name} of {len(case.shapes)} arrays"
    baseline = partial(time_model, is_robust=False)
    return Row(name, time_model, "FedAvg", baseline, Size(case.clients, 8, numbers), Size(10, 8, 50_000), 1.7, axes=())


OTHER_CASE = Case("an MLP", make_layers((256, 300), (128, 256), (64, 128), (5, 64)), 25)
ROWS = (
    Row(
        "`Robust` with checkpoints and an audit, 1% sampled",
        time_sampled_run,
        "FedAvg",
        partial(time_sampled_run, is_robust=False),
        size=Size(6_000, 72, 80),  # in most measured rounds, the server holds as many histories as it ever will
        small=Size(600, 8, 80),
        goal=4,
    ),
    Row(
        "`legacy.Robust`",
        time_older_api,
        "FedAvg",
        partial(time_older_api, is_robust=False),
        size=Size(120, 8, 242_400),
        small=Size(20, 4, 24_240),
        goal=2,
    ),
    *map(make_model_row, CASES),
    replace(make_model_row(OTHER_CASE), axes=("clients", "rounds", "numbers")),
)
