"""Count the exclusions of healthy ranks by "auto".

    python -m benchmarks.lightning.false_alarms
    python -m benchmarks.lightning.false_alarms --dependent

The ranks are simulated, and train a two-layer network with Adam on rare classes or long tails. NumPy computes the
gradients, and the aggregator gets their Gram matrix and their sketch directly, which takes a third of the time.
With `--dependent`, four ranks use their samples for several steps, and rank 0 is healthy or has a fault.
"""

import argparse
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.lightning.accuracy import print_header, print_row
from benchmarks.lightning.tasks import FEATURES, TASKS
from byzflow.engine.passes.sketch import SKETCH, Placement, Sketch, place_rows
from byzflow.gram import Floats, Gram
from byzflow_lightning import RobustReducer

GROUPS = ((3, 1), (4, 1), (8, 2), (16, 3), (32, 1))  # ranks and f
HIDDEN = 16
LR = 3e-3
FIRST_FAULTY_STEP = 100
PPO_CLIP = 0.2
Batch = tuple[Floats, Callable[[Floats], Floats]]
"""The inputs of all ranks, (ranks, samples, features), and the derivative of their loss by the outputs."""


def compute_softmax(logits: Floats) -> Floats:
    exponentials = np.exp(logits - logits.max(-1, keepdims=True))
    probabilities: Floats = exponentials / exponentials.sum(-1, keepdims=True)
    return probabilities


def derive_rare_class(logits: Floats, labels: Floats) -> Floats:
    """The positives have the weight of all negatives."""
    probabilities = 0.5 + 0.5 * np.tanh(logits / 2)
    return np.where(labels > 0, 249 * (probabilities - 1), probabilities)


def derive_cross_entropy(logits: Floats, labels: Floats) -> Floats:
    errors: Floats = compute_softmax(logits) - (labels[..., None] == np.arange(logits.shape[-1]))
    return errors


def derive_ppo(logits: Floats, old_policy: Floats, actions: NDArray[np.bool_], advantages: Floats) -> Floats:
    """The clipped objective, for one-hot actions."""
    policy = compute_softmax(logits)
    ratios = (policy * actions).sum(-1) / (old_policy * actions).sum(-1)
    is_unclipped = np.sign(advantages) * (ratios - 1) < PPO_CLIP
    errors: Floats = (is_unclipped * advantages * ratios)[..., None] * (policy - actions)
    return errors


LOSSES: dict[str, tuple[int, Callable[[Floats, Floats], Floats]]] = {
    "imbalanced": (1, derive_rare_class),
    "claims": (1, np.subtract),
    "log-normal": (1, np.subtract),
    "zipf": (40, derive_cross_entropy),
    "clusters": (10, derive_cross_entropy),
}
"""The number of outputs for a task's data, and the derivative of the loss by them."""


class Training:
    """The model and the data of all ranks."""

    def __init__(self, name: str, ranks: int, seed: int) -> None:
        self.inputs, self.targets = (part.numpy() for part in TASKS[name].load_data()[0])
        outputs, self._derive_loss = LOSSES[name]
        self.ranks = ranks
        self.batch_size = TASKS[name].batch_size
        self.generator = np.random.default_rng(seed)
        self.sizes = (FEATURES * HIDDEN, HIDDEN, HIDDEN * outputs, outputs)
        self.model = self.generator.normal(0, 0.2, sum(self.sizes))
        first, self._first_bias, second, self._second_bias = np.split(self.model, np.cumsum(self.sizes)[:-1])
        self._first = first.reshape(FEATURES, HIDDEN)
        self._second = second.reshape(HIDDEN, outputs)

    def draw_samples(self, count: int) -> NDArray[np.int64]:
        return self.generator.integers(len(self.inputs), size=(self.ranks, count))

    def make_batch(self, samples: NDArray[np.int64]) -> Batch:
        return self.inputs[samples].astype(np.float64), lambda outputs: self._derive_loss(
            outputs, self.targets[samples]
        )

    def run_layers(self, x: Floats) -> tuple[Floats, Floats]:
        hidden = np.maximum(x @ self._first + self._first_bias, 0)
        return hidden, hidden @ self._second + self._second_bias

    def compute_gradients(self, batch: Batch) -> Floats:
        x, derive_loss = batch
        hidden, outputs = self.run_layers(x)
        errors = derive_loss(outputs)
        inner = errors @ self._second.T * (hidden > 0)
        arrays = (x.swapaxes(1, 2) @ inner, inner.sum(1), hidden.swapaxes(1, 2) @ errors, errors.sum(1))
        return np.hstack([array.reshape(self.ranks, -1) for array in arrays])


def repeat_batches(training: Training, steps: int = 1, noise: float = 0.0) -> Iterator[Batch]:
    """Use each batch for some steps. With noise, these are the frames of a recording, as in truncated BPTT."""
    while True:
        x, derive_loss = training.make_batch(training.draw_samples(training.batch_size))
        for _ in range(steps):
            yield (x + training.generator.normal(0, noise, x.shape) if noise else x), derive_loss


def repeat_shards(training: Training, batches: int) -> Iterator[Batch]:
    """Each epoch has the batches of the first one, as without `set_epoch`."""
    epoch = [training.draw_samples(training.batch_size) for _ in range(batches)]
    while True:
        yield from map(training.make_batch, epoch)


def replay_samples(training: Training, capacity: int) -> Iterator[Batch]:
    """Each rank draws from its own buffer, in which each step replaces the oldest sample."""
    buffers = training.draw_samples(capacity)
    while True:
        buffers = np.hstack([buffers[:, 1:], training.draw_samples(1)])
        yield training.make_batch(training.generator.choice(buffers, training.batch_size, axis=1))


def roll_out_policy(training: Training, epochs: int, batches: int) -> Iterator[Batch]:
    """PPO on a contextual bandit, which rewards the right class. Each rank trains on its own rollout."""
    while True:
        samples = training.draw_samples(batches * training.batch_size)
        x = training.inputs[samples].astype(np.float64)
        policy = compute_softmax(training.run_layers(x)[1])
        choices = (np.log(policy) + training.generator.gumbel(size=policy.shape)).argmax(-1)
        actions = choices[..., None] == np.arange(policy.shape[-1])
        rewards = (choices == training.targets[samples]) + training.generator.normal(0, 0.1, choices.shape)
        advantages = (rewards - rewards.mean(1, keepdims=True)) / rewards.std(1, keepdims=True)
        for _ in range(epochs):
            for part in training.generator.permutation(samples.shape[1]).reshape(batches, -1):
                rollout = {"old_policy": policy, "actions": actions, "advantages": advantages}
                yield x[:, part], partial(derive_ppo, **{name: values[:, part] for name, values in rollout.items()})


Loader = Callable[[Training], Iterator[Batch]]
DEPENDENT_JOBS: dict[str, tuple[str, Loader]] = {
    "truncated BPTT, 10 chunks": ("zipf", partial(repeat_batches, steps=10, noise=0.5)),
    "truncated BPTT, 30 chunks": ("clusters", partial(repeat_batches, steps=30, noise=0.5)),
    "each batch 4 times": ("log-normal", partial(repeat_batches, steps=4)),
    "each batch 16 times": ("claims", partial(repeat_batches, steps=16)),
    "PPO, 4 epochs": ("zipf", partial(roll_out_policy, epochs=4, batches=4)),
    "PPO, 10 epochs": ("clusters", partial(roll_out_policy, epochs=10, batches=4)),
    "replay buffer of 64": ("log-normal", partial(replay_samples, capacity=64)),
    "replay buffer of 256": ("zipf", partial(replay_samples, capacity=256)),
    "no set_epoch, 8 batches": ("clusters", partial(repeat_shards, batches=8)),
    "no set_epoch, 32 batches": ("claims", partial(repeat_shards, batches=32)),
}
Fault = Callable[[Floats, np.random.Generator], Floats]
FAULTS: dict[str, Fault] = {
    "noise x 10": lambda gradient, generator: generator.normal(0, 10 * gradient.std(), len(gradient)),
    "sign flip x 10": lambda gradient, _: -10 * gradient,
    "sign flip": lambda gradient, _: -gradient,
}


def mark_exclusions(training: Training, loader: Loader, f: int, steps: int, fault: Fault | None = None) -> Floats:
    """Return whether each rank had no weight, (steps, ranks). The fault is that of rank 0."""
    ranks = training.ranks
    placement = Placement((), training.sizes, ((0, len(training.model)),))
    momentum, squares = np.zeros((2, len(training.model)))
    aggregator = RobustReducer("auto", f).aggregator
    history = None
    is_excluded = []
    for step, batch in enumerate(islice(loader(training), steps), 1):
        gradients = training.compute_gradients(batch)
        if fault is not None and step > FIRST_FAULTY_STEP:
            gradients[0] = fault(gradients[0], training.generator)
        products = np.zeros((ranks + 1, ranks + 1))  # the last point is the origin
        products[:-1, :-1] = gradients @ gradients.T
        gram = Gram(torch.from_numpy(products), ranks)
        gram.notes[SKETCH] = Sketch(place_rows(list(torch.from_numpy(gradients)), placement)).read()
        weights = aggregator.weights(gram, sender_history=history).numpy()  # type: ignore[attr-defined]
        history = gram.notes[aggregator.name].list_entries()
        is_excluded.append(weights == 0)
        gradient = weights @ gradients
        momentum += 0.1 * (gradient - momentum)
        squares += max(0.001, 1 / step) * (gradient**2 - squares)
        training.model -= LR * momentum / (np.sqrt(squares) + 1e-8)
    return np.array(is_excluded)


def print_independent_jobs(tasks: list[str], steps: int) -> None:
    """Cells are the steps in which any rank had no weight."""
    print_header("task", *(f"{ranks} ranks, f = {f}" for ranks, f in GROUPS))
    for name in tasks:
        runs = (mark_exclusions(Training(name, ranks, ranks), repeat_batches, f, steps) for ranks, f in GROUPS)
        print_row(name, *(str(run.any(1).sum()) for run in runs))


def format_delays(runs: list[Floats]) -> str:
    """Return the runs that have excluded rank 0 after its fault began, and the median of the steps until then."""
    delays = [run[FIRST_FAULTY_STEP:, 0].argmax() + 1 for run in runs if run[FIRST_FAULTY_STEP:, 0].any()]
    return f"{len(delays)}, after {np.median(delays):.0f} steps" if delays else "0"


def print_dependent_jobs(seeds: range, steps: int) -> None:
    """Cells are the runs with an exclusion: of any rank if all are healthy, and otherwise of the faulty one."""
    print_header(f"job, {len(seeds)} runs", "healthy", *FAULTS)
    totals: list[list[Floats]] = [[] for _ in range(1 + len(FAULTS))]

    def print_runs(job: str, columns: list[list[Floats]]) -> None:
        print_row(job, str(sum(run.any() for run in columns[0])), *map(format_delays, columns[1:]))

    for job, (name, loader) in DEPENDENT_JOBS.items():
        columns = []
        for fault, total in zip((None, *FAULTS.values()), totals, strict=True):
            columns.append([mark_exclusions(Training(name, 4, seed), loader, 1, steps, fault) for seed in seeds])
            total += columns[-1]
        print_runs(job, columns)
    print_runs(f"all {len(totals[0])} runs", totals)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    jobs = parser.add_mutually_exclusive_group()
    jobs.add_argument("--tasks", nargs="+", choices=LOSSES, default=["imbalanced", "claims", "log-normal", "zipf"])
    jobs.add_argument("--dependent", action="store_true", help="run the jobs whose steps are not independent")
    parser.add_argument("--steps", type=int, help="of each training; default: 5000, or 400 with --dependent")
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.dependent:
        print_dependent_jobs(range(100, 103), options.steps or 400)  # lower seeds served for tuning
    else:
        print_independent_jobs(options.tasks, options.steps or 5000)


if __name__ == "__main__":
    main()
