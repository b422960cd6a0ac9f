"""Ten Flower sites that fine-tune a good model. The last one is honest, but has data that the model has never seen.

The pretrained encoders stay frozen, so their features are computed once. NumPy trains the small MLP on top.
ResNet-18 needs the package transformers.
"""

import random
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import Strategy
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from benchmarks.accuracy.healthy_sites import (
    BATCH_SIZE,
    CLASSES,
    Model,
    Samples,
    make_model,
    predict_logs,
    read_model,
    run_head,
    write_model,
)
from byzflow.benchmark.drawn import bert
from byzflow.benchmark.drawn.models import _encode_texts
from byzflow.benchmark.images import load_mnist
from byzflow_flower import LocalGrid

TaskData = tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]
"""The usual samples, and those of the last site."""
SITES = UNUSUAL = 10  # the node ids begin at 1
SITE_SAMPLES = 96
FIRST_SAMPLES, FIRST_EPOCHS = 400, 20
TEST_SAMPLES = 400
USUAL_VALIDATION, UNUSUAL_VALIDATION = 170, 30
USUAL_COUNT = FIRST_SAMPLES + TEST_SAMPLES + USUAL_VALIDATION + (SITES - 1) * SITE_SAMPLES
UNUSUAL_COUNT = TEST_SAMPLES + UNUSUAL_VALIDATION + SITE_SAMPLES
OPTIMIZERS = {"SGD": 0.02, "Adam": 0.003}
"""With their learning rates."""


def make_turned_digits() -> TaskData:
    x, y, _, _ = load_mnist()
    x = functional.avg_pool2d(x, 2)
    return (x[:3000].flatten(1), y[:3000]), (x[3000:].rot90(1, (2, 3)).flatten(1), y[3000:])


def make_waves() -> TaskData:
    """The class is the number of periods. The unusual site's sensor drifts."""
    generator = torch.Generator().manual_seed(0)
    y = torch.randint(5, (4000,), generator=generator)
    times = torch.linspace(0, 1, 48)
    x = torch.sin(2 * torch.pi * ((2 + y[:, None]) * times + torch.rand(len(y), 1, generator=generator)))
    x += 0.5 * torch.randn(x.shape, generator=generator)
    return (x[:3000], y[:3000]), (x[3000:] + 4 * times, y[3000:])


@torch.no_grad()
def make_texts() -> TaskData:
    """Only the unusual site has the last of four topics."""
    parts = [bert.generate_texts(np.random.default_rng(seed)) for seed in range(2)]
    x = torch.cat([_encode_texts({}, texts[None])[0] for texts, _ in parts])
    y = torch.cat([topics for _, topics in parts])
    rows = torch.arange(len(y))
    is_unusual = rows >= len(y) - UNUSUAL_COUNT
    is_usual = ~is_unusual & (y < len(bert.TOPICS) - 1)
    return (x[is_usual], y[is_usual]), (x[is_unusual], y[is_unusual])


@torch.no_grad()
def make_inverted_digits() -> TaskData:
    encoder = import_module("transformers").AutoModel.from_pretrained("microsoft/resnet-18").eval()
    x, y, _, _ = load_mnist()
    x = torch.cat([x[:USUAL_COUNT], 1 - x[-UNUSUAL_COUNT:]])
    images = (2 * functional.pad(x, [2] * 4, "replicate") - 1).expand(-1, 3, -1, -1)
    features = torch.cat([encoder(batch).pooler_output.flatten(1) for batch in images.split(256)])
    return (features[:USUAL_COUNT], y[:USUAL_COUNT]), (features[USUAL_COUNT:], y[-UNUSUAL_COUNT:])


TASKS = {
    "MLP, turned digits": make_turned_digits,
    "MLP, a drifting sensor": make_waves,
    "BERT-Tiny, a new topic": make_texts,
    "ResNet-18, inverted digits": make_inverted_digits,
}


@cache
def load_task(task: str) -> tuple[Samples, Samples]:
    """Return the usual and the unusual samples, on the scale of the usual ones."""
    (x, y), (unusual_x, unusual_y) = TASKS[task]()
    mean = x.mean(0)
    scale = (x - mean).std()
    return (((x - mean) / scale).numpy(), y.numpy()), (((unusual_x - mean) / scale).numpy(), unusual_y.numpy())


def split_samples(samples: Samples, counts: list[int], generator: np.random.Generator) -> list[Samples]:
    x, y = samples
    return [(x[rows], y[rows]) for rows in np.split(generator.permutation(len(y)), np.cumsum(counts))[:-1]]


def compute_gradients(model: Model, x: NDArray[Any], y: NDArray[Any]) -> Model:
    hidden, logs = run_head(model, x @ model["hidden.weight"])
    errors = (np.exp(logs) - np.eye(CLASSES, dtype=np.float32)[y]) / len(y)
    grads = errors @ model["head.weight"].T * (hidden > 0)
    head = {"head.weight": hidden.T @ errors, "head.bias": errors.sum(0)}
    return head | {"hidden.weight": x.T @ grads, "hidden.bias": grads.sum(0)}


def fit_model(
    start: Model, samples: Samples, optimizer: str, lr: float, epochs: int, generator: np.random.Generator
) -> Model:
    """Train as a new torch.optim.SGD with a momentum of 0.9 does, or as a new Adam."""
    x, y = samples
    model = dict(start)
    means, squares = dict.fromkeys(model, 0.0), dict.fromkeys(model, 0.0)
    batches = [
        rows for _ in range(epochs) for rows in np.array_split(generator.permutation(len(y)), len(y) // BATCH_SIZE)
    ]
    for step, rows in enumerate(batches, 1):
        for name, grad in compute_gradients(model, x[rows], y[rows]).items():
            direction = means[name] = 0.9 * means[name] + grad
            if optimizer == "Adam":
                squares[name] = 0.999 * squares[name] + 0.001 * grad**2
                direction = 0.1 * direction / (1 - 0.9**step) / (np.sqrt(squares[name] / (1 - 0.999**step)) + 1e-8)
            model[name] = model[name] - lr * direction
    return model


class Fault(NamedTuple):
    """What the last site does from the round `onset` on. With `is_usual`, it has the others' kind of data."""

    shifts_labels: bool = False
    rate: float = 1.0
    scale: float = 1.0
    noise: float = 0.0
    onset: int = 1
    is_usual: bool = False


HEALTHY = Fault()


class FineTuning:
    """One federation. Each strategy meets the same first model and the same batches."""

    def __init__(self, task: str, optimizer: str, seed: int, fault: Fault = HEALTHY) -> None:
        generator = np.random.default_rng(seed)
        usual, unusual = load_task(task)
        counts = [FIRST_SAMPLES, TEST_SAMPLES, USUAL_VALIDATION, *[SITE_SAMPLES] * (SITES - 1)]
        first, usual_test, usual_validation, *self.sites = split_samples(usual, counts, generator)
        counts = [TEST_SAMPLES, UNUSUAL_VALIDATION, SITE_SAMPLES]
        unusual_test, unusual_validation, own = split_samples(unusual, counts, generator)
        self.sites.append((usual_test[0][:SITE_SAMPLES], usual_test[1][:SITE_SAMPLES]) if fault.is_usual else own)
        self.tests = usual_test, unusual_test
        self.validation = tuple(map(np.concatenate, zip(usual_validation, unusual_validation, strict=True)))
        self.classes = int(usual[1].max()) + 1
        self.optimizer = optimizer
        self.seed = seed
        self.fault = fault
        model = make_model(first[0].shape[1], False, generator)
        self.first_model = fit_model(model, first, optimizer, OPTIMIZERS[optimizer], FIRST_EPOCHS, generator)

    def reply_to(self, message: Message, context: Context) -> Message:
        number = message.content["config"]["server-round"]
        generator = np.random.default_rng([self.seed, number, context.node_id])
        fault = self.fault if context.node_id == UNUSUAL and number >= self.fault.onset else HEALTHY
        start = read_model(message.content.array_records["arrays"])
        x, y = self.sites[context.node_id - 1]
        if fault.shifts_labels:
            y = (y + 1) % self.classes
        model = fit_model(start, (x, y), self.optimizer, fault.rate * OPTIMIZERS[self.optimizer], 1, generator)
        if fault != HEALTHY:
            for name, array in start.items():
                noise = fault.noise * generator.standard_normal(array.shape, np.float32)
                model[name] = array + fault.scale * (model[name] - array) + noise
        content = RecordDict({"arrays": write_model(model), "metrics": MetricRecord({"num-examples": len(y)})})
        return Message(content, reply_to=message)

    def compute_validation_loss(self, record: ArrayRecord) -> float:
        x, y = self.validation
        return -float(predict_logs(record, x)[np.arange(len(y)), y].mean())

    def train_model(self, strategy: Strategy, rounds: int) -> tuple[float, float]:
        """Return the mean accuracy of the sites in percent, and the lowest."""
        app = ClientApp()
        app.train()(self.reply_to)
        random.seed(self.seed)
        grid = LocalGrid(dict.fromkeys(range(1, SITES + 1), app))
        with np.errstate(all="ignore"):  # a destroyed model overflows
            arrays = strategy.start(grid, write_model(self.first_model), rounds).arrays
            usual, unusual = (100 * (predict_logs(arrays, x).argmax(1) == y).mean() for x, y in self.tests)
        return ((SITES - 1) * usual + unusual) / SITES, min(usual, unusual)
