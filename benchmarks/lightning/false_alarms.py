"""Count the exclusions of healthy ranks by "auto" in long trainings: `python -m benchmarks.lightning.false_alarms`.

The ranks are simulated, and train a two-layer network with Adam on rare classes or long tails. NumPy computes the
gradients, and the aggregator gets their Gram matrix and their sketch directly, which takes a third of the time.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

import numpy as np
import torch

from benchmarks.lightning.accuracy import print_header, print_row
from benchmarks.lightning.tasks import FEATURES, TASKS
from byzflow.engine.sketch import SKETCH, Placement, Sketch, place_rows
from byzflow.gram import Floats, Gram
from byzflow_lightning import RobustReducer

GROUPS = ((3, 1), (4, 1), (8, 2), (16, 3), (32, 1))  # ranks and f
HIDDEN = 16
LR = 3e-3


def derive_rare_class(logits: Floats, labels: Floats) -> Floats:
    """The positives have the weight of all negatives."""
    probabilities = 0.5 + 0.5 * np.tanh(logits / 2)
    return np.where(labels > 0, 249 * (probabilities - 1), probabilities)


def derive_cross_entropy(logits: Floats, labels: Floats) -> Floats:
    exponentials = np.exp(logits - logits.max(-1, keepdims=True))
    errors: Floats = exponentials / exponentials.sum(-1, keepdims=True)
    return errors - (labels[..., None] == np.arange(logits.shape[-1]))


LOSSES: dict[str, tuple[int, Callable[[Floats, Floats], Floats]]] = {
    "imbalanced": (1, derive_rare_class),
    "claims": (1, np.subtract),
    "log-normal": (1, np.subtract),
    "zipf": (40, derive_cross_entropy),
}
"""The number of outputs for a task's data, and the derivative of the loss by them."""


def count_exclusions(name: str, ranks: int, f: int, steps: int) -> int:
    """Return the steps in which any rank had no weight."""
    inputs, targets = (part.numpy() for part in TASKS[name].load_data()[0])
    outputs, derive_loss = LOSSES[name]
    generator = np.random.default_rng(ranks)
    sizes = (FEATURES * HIDDEN, HIDDEN, HIDDEN * outputs, outputs)
    placement = Placement((), sizes, ((0, sum(sizes)),))
    model = generator.normal(0, 0.2, sum(sizes))
    first, first_bias, second, second_bias = np.split(model, np.cumsum(sizes)[:-1])
    first = first.reshape(FEATURES, HIDDEN)
    second = second.reshape(HIDDEN, outputs)
    momentum, squares = np.zeros((2, len(model)))
    aggregator = RobustReducer("auto", f).aggregator
    history = None
    count = 0
    for step in range(1, steps + 1):
        samples = generator.integers(len(inputs), size=(ranks, TASKS[name].batch_size))
        x = inputs[samples].astype(np.float64)
        hidden = np.maximum(x @ first + first_bias, 0)
        errors = derive_loss(hidden @ second + second_bias, targets[samples])
        inner = errors @ second.T * (hidden > 0)
        arrays = (x.swapaxes(1, 2) @ inner, inner.sum(1), hidden.swapaxes(1, 2) @ errors, errors.sum(1))
        gradients = np.hstack([array.reshape(ranks, -1) for array in arrays])
        products = np.zeros((ranks + 1, ranks + 1))  # the last point is the origin
        products[:-1, :-1] = gradients @ gradients.T
        gram = Gram(torch.from_numpy(products), ranks)
        gram.notes[SKETCH] = Sketch(place_rows(list(torch.from_numpy(gradients)), placement)).read()
        weights = aggregator.weights(gram, sender_history=history).numpy()  # type: ignore[attr-defined]
        history = gram.notes[aggregator.name].list_entries()
        count += not weights.all()
        gradient = weights @ gradients
        momentum += 0.1 * (gradient - momentum)
        squares += max(0.001, 1 / step) * (gradient**2 - squares)
        model -= LR * momentum / (np.sqrt(squares) + 1e-8)
    return count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", nargs="+", choices=LOSSES, default=list(LOSSES))
    parser.add_argument("--steps", type=int, default=5000, help="of each training")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print_header("task", *(f"{ranks} ranks, f = {f}" for ranks, f in GROUPS))
    for name in options.tasks:
        print_row(name, *(str(count_exclusions(name, ranks, f, options.steps)) for ranks, f in GROUPS))


if __name__ == "__main__":
    main()
