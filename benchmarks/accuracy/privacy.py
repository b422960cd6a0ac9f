"""Accuracy with noise at the sites, also under attack: `python -m benchmarks.accuracy.privacy [digits] [mnist1d]`.

Ten sites train with DP-SGD, and two are malicious. All sites take their step in one operation, which is that of Opacus.
The noise is set by Opacus's accountant. It is seeded here, so that the table can be repeated. Needs `opacus`, and the
package `mnist1d` for its data.
"""

import argparse
import json
import math
from dataclasses import dataclass
from functools import cache
from statistics import fmean

import torch
from torch import Tensor
from torch.nn.functional import one_hot, pad

import byzflow
from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow.learning.datasets import digits
from byzflow.learning.partitions import partition
from byzflow.registry.auto import ADVISED

SITES, F, ROUNDS, LOCAL_STEPS, SAMPLE_RATE, DELTA = 10, 2, 60, 2, 0.15, 1e-5
AGGREGATORS = ("mean", ADVISED["server"], "arc | caf", "momentum | arc | caf", "momentum(beta=0.95) | arc | caf")
HIDING = tuple(f"hide_in_noise(s={s})" for s in (0.15, 0.18, 0.21, 0.25, 0.3, 0.35, 0.42, 0.5, 0.6, 0.7, 0.85))
ATTACKS = ("sign_flip(scale=10)", "alie(z=1.5)", *HIDING)
CHANCE = 11.0  # per cent that guessing may reach with ten classes
LEARNING_RATES = (0.25, 0.5, 1.0, 2.0, 4.0)
SEEDS = {"digits": (1, 2, 3), "mnist1d": (1,)}  # seed 0 chooses the learning rate
SHAPES = {"digits": ((65, 10),), "mnist1d": ((41, 48), (49, 10))}  # of each layer; the last input is the bias
Shapes = tuple[tuple[int, int], ...]


@cache
def load(name: str) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return inputs and labels for training, and then those for the test."""
    if name == "digits":
        data = digits()
        return (data.train_x - 0.3) * 2, data.train_y, (data.test_x - 0.3) * 2, data.test_y
    from mnist1d.data import get_dataset_args, make_dataset

    settings = get_dataset_args()
    settings.num_samples = 25_000
    x, y, test_x, test_y = map(torch.from_numpy, map(make_dataset(settings).get, ("x", "y", "x_test", "y_test")))
    return x.float(), y, test_x.float(), test_y


@cache
def noise_multiplier(epsilon: float) -> float:
    """Return the noise with which all rounds cost this epsilon. Inf needs none."""
    if epsilon == math.inf:
        return 0.0
    from opacus.accountants.utils import get_noise_multiplier

    steps = ROUNDS * LOCAL_STEPS
    return float(get_noise_multiplier(target_epsilon=epsilon, target_delta=DELTA, sample_rate=SAMPLE_RATE, steps=steps))


def forward(models: Tensor, shapes: Shapes, x: Tensor) -> tuple[Tensor, list[tuple[Tensor, Tensor]]]:
    """Return the scores of each site's model for its records, and the input and the weights of each layer."""
    layers: list[tuple[Tensor, Tensor]] = []
    for flat, shape in zip(models.split([a * b for a, b in shapes], 1), shapes, strict=True):
        inputs, weights = pad(x.relu() if layers else x, (0, 1), value=1.0), flat.unflatten(1, shape)
        layers.append((inputs, weights))
        x = inputs @ weights
    return x, layers


def clipped_gradients(models: Tensor, shapes: Shapes, x: Tensor, y: Tensor, in_batch: Tensor) -> Tensor:
    """Return for each site the sum of its batch's gradients, each clipped to norm 1: (sites, d)."""
    scores, layers = forward(models, shapes, x)
    error, factors = scores.softmax(2) - one_hot(y, scores.shape[2]), []
    for depth, (inputs, weights) in reversed(list(enumerate(layers))):
        factors.insert(0, (inputs, error))  # a record's gradient is the outer product of the two
        if depth:
            error = (error @ weights.mT * (inputs > 0))[..., :-1]
    norms = torch.stack([a.square().sum(2) * b.square().sum(2) for a, b in factors]).sum(0).sqrt()
    scale = (in_batch / norms.clamp(min=1)).unsqueeze(2)
    return torch.cat([(a.mT @ (b * scale)).flatten(1) for a, b in factors], 1)


@dataclass(frozen=True)
class Setting:
    """A data set, the budget of each site, and the step size."""

    data: str
    epsilon: float
    lr: float

    def accuracy(self, aggregator: str, attack: str | None, seed: int) -> float:
        """Return the last test accuracy in per cent. Attackers know the honest mean without noise."""
        generator, shapes = torch.Generator().manual_seed(seed), SHAPES[self.data]
        x, y, test_x, test_y = load(self.data)
        parts = partition("gamma", y.numpy(), SITES, seed=seed, gamma=0.5)
        size = min(map(len, parts))
        records = torch.stack(
            [torch.from_numpy(parts[site][:size]) for site in torch.randperm(SITES, generator=generator)]
        )
        model = torch.cat([torch.randn(a * b, generator=generator) / a**0.5 * (len(shapes) > 1) for a, b in shapes])
        operator, state = resolve_aggregator(aggregator, None if aggregator == "mean" else F), {}
        step_size = self.lr / (SAMPLE_RATE * size)
        for _ in range(ROUNDS):
            updates, clean = torch.zeros(SITES, len(model)), torch.zeros(len(model))
            for _ in range(LOCAL_STEPS):
                in_batch = torch.rand(records.shape, generator=generator) < SAMPLE_RATE
                in_batch, places = in_batch.byte().topk(int(in_batch.sum(1).max()), sorted=False)  # saves work
                batch = records.gather(1, places)
                gradients = clipped_gradients(model + updates, shapes, x[batch], y[batch], in_batch)
                noise = noise_multiplier(self.epsilon) * torch.randn(updates.shape, generator=generator)
                updates -= step_size * (gradients + noise)
                clean -= step_size * gradients[F:].mean(0)
            if attack is not None:
                updates[:F] = byzflow.attack(attack, updates[F:], f=F, own=[clean])
            result = aggregate_round(operator, updates, audit=False, extras=state)
            model, state = model + result.value, dict(result.state)
        scores, _ = forward(model[None], shapes, test_x[None])
        return 100 * float((scores[0].argmax(1) == test_y).float().mean())

    def mean_accuracy(self, aggregator: str, attack: str | None) -> float:
        """Return the mean accuracy over the seeds."""
        return fmean(self.accuracy(aggregator, attack, seed) for seed in SEEDS[self.data])

    def under_attack(self, aggregator: str) -> dict[str, float]:
        """Return the mean accuracy under each attack, up to the first that leaves no more than chance."""
        accuracies = {}
        for attack in ATTACKS:
            accuracies[attack] = self.mean_accuracy(aggregator, attack)
            if accuracies[attack] <= CHANCE:
                break
        return accuracies


def tune(data: str, epsilon: float) -> Setting:
    """Return the setting with the best step size for the mean without attackers. This choice is not part of epsilon."""
    return max((Setting(data, epsilon, lr) for lr in LEARNING_RATES), key=lambda s: s.accuracy("mean", None, seed=0))


def main() -> None:
    """Print the accuracy without an attack and under the worst one, or all accuracies as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", nargs="*", default="digits", choices=list(SHAPES))
    parser.add_argument("--epsilons", type=float, nargs="+", default=[8, 3], help="inf: clipping, and no noise")
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each cell, with each attack")
    options = parser.parse_args()
    names = [options.data] if isinstance(options.data, str) else options.data
    settings = [tune(name, epsilon) for name in names for epsilon in options.epsilons]
    if not options.json:
        print("| aggregator |", *(f"{setting.data}, epsilon {setting.epsilon:g} |" for setting in settings))
        print("|---" * (1 + len(settings)) + "|")
    for aggregator in AGGREGATORS:
        cells = []
        for setting in settings:
            without, accuracies = setting.mean_accuracy(aggregator, None), setting.under_attack(aggregator)
            cells.append(f"{without:.0f} / {min(accuracies.values()):.0f} |")
            if options.json:
                print(
                    json.dumps({**vars(setting), "aggregator": aggregator, "none": without, **accuracies}), flush=True
                )
        if not options.json:
            print("| `" + aggregator.replace("|", r"\|") + "` |", *cells, flush=True)


if __name__ == "__main__":
    main()
