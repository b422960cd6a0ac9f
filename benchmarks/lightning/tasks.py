"""Small data-parallel trainings. Aggregators are tuned on `TUNING`, and results are reported on `HELD_OUT`."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.lightning import small_gpt
from byzflow.learning.datasets import digits
from byzflow_lightning import RobustReducer

Samples = tuple[Tensor, Tensor]
Data = tuple[Samples, Samples]
"""Inputs and targets for training, and for validation."""
Score = Callable[[Tensor, Tensor], Tensor]
"""A function from outputs and targets to one number."""
FEATURES = 24
SYNTHETIC_SAMPLES = 40_000
WARMUP_STEPS = 10
FILE_STEPS = 40
MAX_LENGTH = 8
OWN_CLASSES = 2  # of ten, in the second source


def compute_cross_entropy(logits: Tensor, labels: Tensor) -> Tensor:
    return functional.cross_entropy(logits.flatten(0, -2), labels.flatten())


def compute_weighted_loss(logits: Tensor, labels: Tensor, share: float) -> Tensor:
    return functional.binary_cross_entropy_with_logits(logits, labels, pos_weight=torch.tensor(1 / share - 1))


def compute_contrastive_loss(embeddings: Tensor, partners: Tensor) -> Tensor:
    """Return InfoNCE of two views, (samples, 2, width). In training, the negatives come from all ranks."""
    from torch.distributed.nn.functional import all_gather

    queries, keys = functional.normalize(embeddings, dim=-1).unbind(1)
    labels = torch.arange(len(queries))
    if embeddings.requires_grad:
        keys = torch.cat(all_gather(keys.contiguous()))
        labels += dist.get_rank() * len(queries)
    return functional.cross_entropy(5 * queries @ keys.T, labels)


def compute_accuracy(logits: Tensor, labels: Tensor) -> Tensor:
    return (logits.argmax(-1) == labels).float().mean()


def compute_recall(logits: Tensor, labels: Tensor) -> Tensor:
    return (logits[labels > 0] > 0).float().mean()


def compute_total_ratio(predictions: Tensor, targets: Tensor) -> Tensor:
    return predictions.sum() / targets.sum()


def compute_retrieval(embeddings: Tensor, partners: Tensor) -> Tensor:
    queries, keys = functional.normalize(embeddings, dim=-1).unbind(1)
    return compute_accuracy(queries @ keys.T, torch.arange(len(queries)))


METRICS: dict[str, Score] = {
    "accuracy": compute_accuracy,
    "recall": compute_recall,
    "predicted / true total": compute_total_ratio,
    "retrieval": compute_retrieval,
}


@dataclass(frozen=True)
class Task:
    """A model, its data and its optimizer. The learning rate has a warm-up, and decays linearly to zero."""

    load_data: Callable[[], Data]
    build_model: Callable[[], nn.Module]
    optimizer: str
    lr: float
    batch_size: int
    compute_loss: Score = compute_cross_entropy
    metric: str = "accuracy"
    steps: int = 300
    ranks: int = 4
    f: int = 1
    max_grad_norm: float | None = None
    needs_real_ranks: bool = False
    uses_float16: bool = False
    stream_rows: Callable[[Task, int, torch.Generator], Tensor] | None = None
    """Returns the samples of a rank, (steps, batch size), if they are not shuffled."""

    def create_reducer(self, spec: str) -> RobustReducer:
        """Return the reducer, which knows of the loader what `RobustDDP` would."""
        is_shuffled = self.stream_rows is None and self.ranks > 2
        return RobustReducer(spec, self.f, exchangeable=is_shuffled if spec == "auto" else None)

    def create_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return self.build_model()

    def create_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        if self.optimizer == "SGD":
            return torch.optim.SGD(model.parameters(), self.lr, momentum=0.9)
        return torch.optim.AdamW(model.parameters(), self.lr, betas=(0.9, 0.95), fused=True)

    def draw_batches(self, seed: int, rank: int) -> Iterator[Samples]:
        inputs, targets = self.load_data()[0]
        generator = torch.Generator().manual_seed(1000 * seed + rank)
        if self.stream_rows is None:
            batches = torch.randint(len(inputs), (self.steps, self.batch_size), generator=generator)
        else:
            batches = self.stream_rows(self, rank, generator)
        for rows in batches:
            yield inputs[rows], targets[rows]

    def apply_gradient(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, step: int, scaler: torch.GradScaler | None = None
    ) -> None:
        if self.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), self.max_grad_norm, foreach=True)
        optimizer.param_groups[0]["lr"] = self.lr * min(1, (step + 1) / WARMUP_STEPS) * (1 - step / self.steps)
        if scaler is None:
            optimizer.step()
        else:
            scaler.step(optimizer)
            scaler.update()

    @torch.no_grad()
    def evaluate_model(self, model: nn.Module) -> tuple[float, float]:
        """Return the validation loss and the metric."""
        inputs, targets = self.load_data()[1]
        outputs = model.eval()(inputs)
        return float(self.compute_loss(outputs, targets)), float(METRICS[self.metric](outputs, targets))


def draw_from_source(task: Task, is_second: bool, steps: int, generator: torch.Generator) -> Tensor:
    """Return batches of one source. The second one has classes of its own."""
    labels = task.load_data()[0][1]
    rows = torch.nonzero((labels < OWN_CLASSES) == is_second).flatten()
    return rows[torch.randint(len(rows), (steps, task.batch_size), generator=generator)]


def stream_files(task: Task, rank: int, generator: torch.Generator) -> Tensor:
    """Read one file at a time. One in four is of the second source."""
    sources = torch.rand(task.steps // FILE_STEPS + 1, generator=generator) < 0.25
    files = [draw_from_source(task, is_second, FILE_STEPS, generator) for is_second in sources.tolist()]
    return torch.cat(files)[: task.steps]


def stream_own_shard(task: Task, rank: int, generator: torch.Generator) -> Tensor:
    """Only the last rank reads the second source."""
    return draw_from_source(task, rank == task.ranks - 1, task.steps, generator)


def stream_by_length(task: Task, rank: int, generator: torch.Generator) -> Tensor:
    """Sort the samples of each file by length. Each rank begins at another place of its first file."""
    lengths = task.load_data()[0][0].any(-1).sum(-1)
    shape = task.steps // FILE_STEPS + 2, FILE_STEPS * task.batch_size
    files = torch.randint(len(lengths), shape, generator=generator)
    batches = files.gather(1, lengths[files].argsort(dim=1, stable=True)).view(-1, task.batch_size)
    start = int(torch.randint(FILE_STEPS, (), generator=generator))
    return batches[start : start + task.steps]


def split_samples(inputs: Tensor, targets: Tensor) -> Data:
    half = len(inputs) // 2
    return (inputs[:half], targets[:half]), (inputs[half:], targets[half:])


def draw_features() -> tuple[Tensor, torch.Generator]:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(2 * SYNTHETIC_SAMPLES, FEATURES, generator=generator), generator


@cache
def make_rare_class(share: float) -> Data:
    inputs, generator = draw_features()
    labels = (torch.rand(len(inputs), 1, generator=generator) < share).float()
    return split_samples(inputs + 0.5 * labels, labels)


@cache
def make_long_tail(sigma: float, share: float = 1.0) -> Data:
    """Return log-normal targets. Only this share of them is not zero, as with insurance claims."""
    inputs, generator = draw_features()
    noise = torch.randn(len(inputs), 1, generator=generator)
    targets = (0.4 * inputs[:, :3].sum(1, keepdim=True) + sigma * noise - sigma**2 / 2).exp()
    is_nonzero = torch.rand(targets.shape, generator=generator) < share
    return split_samples(inputs, targets * is_nonzero / share)


@cache
def make_clusters(classes: int, zipf_exponent: float) -> Data:
    """Return overlapping Gaussian classes, whose frequencies follow Zipf's law."""
    inputs, generator = draw_features()
    frequencies = torch.arange(1.0, classes + 1) ** -zipf_exponent
    labels = torch.multinomial(frequencies, len(inputs), replacement=True, generator=generator)
    centers = 0.6 * torch.randn(classes, FEATURES, generator=generator)
    return split_samples(inputs + centers[labels], labels)


@cache
def make_sequences() -> Data:
    """Return noisy measurements of a class, (samples, MAX_LENGTH, FEATURES), padded with zeros."""
    generator = torch.Generator().manual_seed(0)
    labels = torch.randint(10, (SYNTHETIC_SAMPLES,), generator=generator)
    centers = 0.3 * torch.randn(10, FEATURES, generator=generator)
    inputs = centers[labels, None] + torch.randn(len(labels), MAX_LENGTH, FEATURES, generator=generator)
    lengths = torch.randint(1, MAX_LENGTH + 1, (len(labels), 1, 1), generator=generator)
    return split_samples(inputs * (torch.arange(MAX_LENGTH)[:, None] < lengths), labels)


@cache
def load_digits() -> Data:
    data = digits(seed=0)
    return (data.train_x.flatten(1), data.train_y), (data.test_x.flatten(1), data.test_y)


@cache
def load_digit_halves() -> Data:
    """Return two views of each digit: its even and its odd pixels."""
    masks = torch.stack([torch.arange(64) % 2, 1 - torch.arange(64) % 2])
    training, validation = ((inputs[:, None] * masks, labels) for inputs, labels in load_digits())
    return training, validation


@cache
def load_tokens(kind: small_gpt.Text) -> Data:
    training, validation = small_gpt.load_text(kind)
    return (training[:, :-1], training[:, 1:]), (validation[:1024, :-1], validation[:1024, 1:])


def build_mlp(inputs: int, hidden: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))


def build_sync_cnn(*widths: int) -> nn.Module:
    layers = nn.Sequential(nn.Unflatten(1, (1, 8, 8)))
    for index, (before, after) in enumerate(zip((1, *widths), widths, strict=False)):
        convolution = nn.Conv2d(before, after, 3, stride=1 + index % 2, padding=1, bias=False)
        layers.extend([convolution, nn.SyncBatchNorm(after), nn.ReLU()])
    return layers.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], 10)])


def build_sync_mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 48), nn.SyncBatchNorm(48), nn.ReLU(), nn.Linear(48, 10))


def build_sequence_mlp() -> nn.Module:
    return nn.Sequential(nn.Flatten(), build_mlp(MAX_LENGTH * FEATURES, 32, 10))


def make_detection_task(share: float, optimizer: str, lr: float, batch_size: int, ranks: int = 4) -> Task:
    data = partial(make_rare_class, share)
    loss = partial(compute_weighted_loss, share=share)
    return Task(data, partial(build_mlp, FEATURES, 16, 1), optimizer, lr, batch_size, loss, "recall", ranks=ranks)


def make_regression_task(sigma: float, share: float, optimizer: str, lr: float) -> Task:
    data = partial(make_long_tail, sigma, share)
    model = partial(build_mlp, FEATURES, 16, 1)
    return Task(data, model, optimizer, lr, 16, functional.mse_loss, "predicted / true total")


def make_text_task(kind: small_gpt.Text, width: int, layers: int, lr: float, batch_size: int, steps: int) -> Task:
    model = partial(small_gpt.LanguageModel, width, layers)
    return Task(partial(load_tokens, kind), model, "AdamW", lr, batch_size, steps=steps, max_grad_norm=1.0)


TUNING = {
    "gpt": make_text_task("code", 32, 2, 1e-2, 8, 300),
    "digits": Task(load_digits, partial(build_mlp, 64, 32, 10), "SGD", 0.05, 16),
    "clusters": Task(partial(make_clusters, 10, 0), partial(build_mlp, FEATURES, 64, 10), "AdamW", 3e-3, 8),
    "rare-class": make_detection_task(0.01, "AdamW", 3e-3, 16),
    "log-normal": make_regression_task(1.5, 1.0, "AdamW", 1e-2),
    "sync-cnn": Task(
        load_digits, partial(build_sync_cnn, 16, 32, 32), "SGD", 0.1, 16, steps=120, needs_real_ranks=True
    ),
}
HELD_OUT = {
    "imbalanced": make_detection_task(0.004, "SGD", 4e-3, 32),
    "claims": make_regression_task(1.0, 0.1, "SGD", 1e-3),
    "zipf": Task(partial(make_clusters, 40, 1.5), partial(build_mlp, FEATURES, 64, 40), "SGD", 0.05, 16, ranks=7, f=2),
    "batch-1": Task(load_digits, partial(build_mlp, 64, 64, 10), "AdamW", 1e-2, 1, steps=400),
    "prose": make_text_task("prose", 32, 1, 1e-2, 12, 250),
    "contrastive": Task(
        load_digit_halves,
        partial(build_mlp, 64, 64, 16),
        "AdamW",
        5e-3,
        16,
        compute_contrastive_loss,
        "retrieval",
        steps=150,
        needs_real_ranks=True,
    ),
    "sync-batch-2": Task(load_digits, build_sync_mlp, "SGD", 0.02, 2, steps=200, needs_real_ranks=True),
    "sync-batch-24": Task(
        load_digits, partial(build_sync_cnn, 12, 32), "AdamW", 2e-2, 24, steps=120, needs_real_ranks=True
    ),
    "transformer": make_text_task("code", 256, 2, 2e-3, 2, 80),
}
TWO_SOURCES = Task(partial(make_clusters, 10, 0), partial(build_mlp, FEATURES, 64, 10), "AdamW", 1e-2, 32)
HELD_OUT |= {
    "float16": replace(HELD_OUT["imbalanced"], uses_float16=True, needs_real_ranks=True),
    "files": replace(TWO_SOURCES, stream_rows=stream_files),
    "shards": replace(TWO_SOURCES, stream_rows=stream_own_shard),
    "shards-sgd": replace(TWO_SOURCES, stream_rows=stream_own_shard, optimizer="SGD", lr=0.05),
    "lengths": Task(make_sequences, build_sequence_mlp, "SGD", 0.05, 16, stream_rows=stream_by_length),
}
HELD_OUT |= {f"{name}-2": replace(HELD_OUT[name], ranks=2, f=1) for name in ("imbalanced", "claims", "zipf")}
TASKS = TUNING | HELD_OUT
