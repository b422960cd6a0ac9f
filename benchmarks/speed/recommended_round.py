"""`python -m benchmarks.speed.recommended_round`: a Flower server's CPU time with "auto", beside `FedAvg`.

It times `aggregate_train`, from the encoded replies of healthy clients to the new model, without the time inside
the validation loss. The strategies take turns. The test of the loss ends within the warm-up rounds.
"""

import argparse
import gc
import json
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy
from numpy.typing import NDArray

from byzflow.benchmark.tables import format_table
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.cli.runs import silence_flower_log, use_one_thread

Shapes = dict[str, tuple[int, ...]]
WARMUP_ROUNDS = 5
MEASURED_ROUNDS = 7
STEP = 0.01  # the scale of an update, beside weights of scale 1
NOISE_OFFSETS = 1 << 16


@dataclass(frozen=True)
class Case:
    """A model and its clients. Each changes `changed_rows` of the rows of an array that is named "embedding"."""

    name: str
    shapes: Shapes
    clients: int
    changed_rows: float = 0.01


def make_layers(*weights: tuple[int, ...]) -> Shapes:
    shapes: Shapes = {}
    for index, shape in enumerate(weights):
        shapes |= {f"layer{index}.weight": shape, f"layer{index}.bias": shape[:1]}
    return shapes


def make_resnet(width: int = 64, blocks: int = 2) -> Shapes:
    """Return the state dict of ResNet-18 for ten classes, with BatchNorm's buffers."""
    convolutions = [(width, 3, 7, 7)]
    inputs = width
    for outputs in (width, 2 * width, 4 * width, 8 * width):
        if outputs != inputs:
            convolutions.append((outputs, inputs, 1, 1))
        convolutions.append((outputs, inputs, 3, 3))
        convolutions += [(outputs, outputs, 3, 3)] * (2 * blocks - 1)
        inputs = outputs
    shapes: Shapes = {}
    for index, shape in enumerate(convolutions):
        shapes[f"conv{index}.weight"] = shape
        shapes |= {f"bn{index}.{name}": shape[:1] for name in ("weight", "bias", "running_mean", "running_var")}
        shapes[f"bn{index}.num_batches_tracked"] = ()
    return shapes | make_layers((10, inputs))


def make_adapters(count: int = 112, width: int = 1024, rank: int = 8) -> Shapes:
    shapes: Shapes = {}
    for index in range(count):
        shapes |= {f"layer{index}.lora_A.weight": (rank, width), f"layer{index}.lora_B.weight": (width, rank)}
    return shapes


CASES = (
    Case("small CNN", make_layers((6, 3, 5, 5), (16, 6, 5, 5), (120, 400), (84, 120), (10, 84)), 10),
    Case("ResNet-18", make_resnet(), 10),
    Case("ResNet-18", make_resnet(), 3),
    Case("LoRA", make_adapters(), 20),
    Case("sparse embedding", {"embedding": (250_000, 64), **make_layers((64, 64), (1, 64))}, 5),
    Case("MLP", make_layers((64, 784), (64, 64), (10, 64)), 300),
)


@dataclass
class TimedLoss:
    """The squared distance of a model's last array from ones, with the time and the number of its calls."""

    seconds: float = 0.0
    calls: int = 0

    def __call__(self, model: ArrayRecord) -> float:
        start = time.process_time()
        loss = float(np.square(model[list(model)[-1]].numpy() - 1).mean())
        self.seconds += time.process_time() - start
        self.calls += 1
        return loss


class Clients:
    """Makes the models of healthy clients. An update is a direction that its round shares, plus noise of its own."""

    def __init__(self, case: Case) -> None:
        self._case = case
        self._random = np.random.default_rng(0)
        size = max(map(math.prod, case.shapes.values())) + NOISE_OFFSETS
        self._noise = STEP * self._random.standard_normal(size, np.float32)  # new draws would take most of the time

    def make_first_model(self) -> ArrayRecord:
        model = {}
        for name, shape in self._case.shapes.items():
            if name.endswith("num_batches_tracked"):
                model[name] = np.zeros(shape, np.int64)
            elif name.endswith("running_var"):
                model[name] = np.ones(shape, np.float32)
            else:
                model[name] = self._draw_noise(shape) / STEP
        return ArrayRecord({name: Array(values) for name, values in model.items()})

    def train_round(self, model: ArrayRecord) -> list[ArrayRecord]:
        trained = [ArrayRecord() for _ in range(self._case.clients)]
        for name, array in model.items():
            for record, values in zip(trained, self._train_array(name, array.numpy()), strict=True):
                record[name] = Array(values)
        return trained

    def _train_array(self, name: str, sent: NDArray[Any]) -> Iterator[NDArray[Any]]:
        if name.endswith("num_batches_tracked"):
            yield from [np.asarray(sent + 10, np.int64)] * self._case.clients
        elif name == "embedding":
            for _ in range(self._case.clients):
                rows = self._random.integers(len(sent), size=round(self._case.changed_rows * len(sent)))
                values = sent.copy()
                values[rows] += self._draw_noise((len(rows), sent.shape[1]))
                yield values
        else:
            common = sent + self._draw_noise(sent.shape) + STEP * (1 - sent)  # the last term lowers the loss
            for _ in range(self._case.clients):
                yield common + self._draw_noise(sent.shape)

    def _draw_noise(self, shape: tuple[int, ...]) -> NDArray[np.float32]:
        start = self._random.integers(len(self._noise) - math.prod(shape))
        return self._noise[start : start + math.prod(shape)].reshape(shape)


def prepare_replies(strategy: Strategy, number: int, model: ArrayRecord, clients: Clients) -> list[Message]:
    trained = clients.train_round(model)
    grid = LocalGrid(dict.fromkeys(range(len(trained)), ClientApp()))
    replies = []
    for request in strategy.configure_train(number, model, ConfigRecord(), grid):
        metrics = MetricRecord({"num-examples": 100, "train_loss": 1 / number})
        content = RecordDict({"arrays": trained[request.metadata.dst_node_id], "metrics": metrics})
        replies.append(Message(content, reply_to=request))
    return replies


def time_rounds(strategy: Strategy, case: Case, rounds: int = WARMUP_ROUNDS + MEASURED_ROUNDS) -> Iterator[float]:
    """Yield the CPU seconds of each round's aggregation, and of freeing its replies, which `Robust` does at once."""
    clients = Clients(case)
    model = clients.make_first_model()
    for number in range(1, rounds + 1):
        replies = prepare_replies(strategy, number, model, clients)
        start = time.process_time()
        result, _ = strategy.aggregate_train(number, replies)
        del replies
        yield time.process_time() - start
        assert result is not None
        model = result


def measure_round(case: Case) -> dict[str, Any]:
    """Return the mean milliseconds of a round with each strategy, and its mean number of losses."""
    loss = TimedLoss()
    strategies = FedAvg(), Robust(FedAvg()), Robust(FedAvg(), server_loss=loss)
    rounds = zip(*(time_rounds(strategy, case) for strategy in strategies), strict=True)
    for _ in range(WARMUP_ROUNDS):
        next(rounds)
    gc.freeze()  # or the strategy whose turn it is pays for a collection that scans all imported modules
    loss.seconds = 0.0
    loss.calls = 0
    fedavg, auto, validated = np.mean(list(rounds), axis=0)
    gc.unfreeze()
    return {
        "model": case.name,
        "parameters": sum(map(math.prod, case.shapes.values())),
        "arrays": len(case.shapes),
        "clients": case.clients,
        "FedAvg": 1000 * fedavg,
        "auto": 1000 * auto,
        "ratio": auto / fedavg,
        "auto with validation": 1000 * (validated - loss.seconds / MEASURED_ROUNDS),
        "loss calls": loss.calls / MEASURED_ROUNDS,
    }


def format_cell(column: str, value: Any) -> str:
    if isinstance(value, str):
        return value
    if column == "ratio":
        return f"{value:.2f}"
    return f"{value:,.1f}" if isinstance(value, float) and value < 10 else f"{value:,.0f}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.recommended_round", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args(arguments)
    with silence_flower_log(), use_one_thread():
        rows = [measure_round(case) for case in CASES]
    if options.json:
        print(json.dumps(rows))
        return
    print(format_table(list(rows[0]), [[format_cell(*cell) for cell in row.items()] for row in rows]))
    print(f"\nMean ratio: {fmean(row['ratio'] for row in rows):.2f}")


if __name__ == "__main__":
    main()
