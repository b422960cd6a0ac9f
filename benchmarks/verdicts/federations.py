"""Small federations, drawn at random. Each kind fixes a few settings, and draws the others."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Literal
from zlib import crc32

import numpy as np
from numpy.random import Generator
from torch.nn.functional import avg_pool2d

from benchmarks.backdoors import tasks as images

SEEDS = range(36)
DATA_FOR_CHOICE, UNUSED_DATA = ("digits", "mnist", "clusters", "table"), ("fashion", "fashion", "rings", "counts")
POOL_SAMPLES, TEST_SAMPLES, FEATURES = 3_500, 400, 30
ALIKE = 1e3
RULES = ("clamped_mean", "clamped_mean", "bounded_mean", "arc | caf", "trimmed_mean", "mean")


def is_unused(seed: int) -> bool:
    """Return whether a seed belongs to the third that must never choose a limit. It has other data, too."""
    return seed % 3 == 2


@dataclass(frozen=True)
class Federation:
    """The settings of one run. Under a fault, the first f sites are faulty, and take part in each round."""

    seed: int
    data: str
    sites: int
    f: int
    rule: str
    hidden: int
    """The width of the hidden layer; 0 for a linear model."""
    lr: float
    alpha: float
    """The Dirichlet parameter of each site's classes. A smaller one makes the sites more unlike."""
    size_spread: float
    """The standard deviation of the logarithm of a site's size."""
    steps: int | None
    """Local steps. None is `epochs`, so a large site takes more steps."""
    reports: Literal["nothing", "size", "size and loss"]
    """The claims that come with an update: none in `run` and `node`, and at least the size in Flower."""
    epochs: int = 1
    size: int = 80
    batch_size: int = 20
    rounds: int = 40
    sampled: int | None = None
    has_adam: bool = False
    earlier_steps: int = 0
    """Steps on other samples before the first round."""
    is_frozen: bool = False
    """Whether the hidden layer stays as it is. Its zeros are sent, too."""
    rare_share: float = 1.0
    """The frequency of the classes with odd numbers, relative to the others."""
    sensor_noise: float = 0.0
    """The size of a pattern that each site adds to its inputs."""
    is_data_parallel: bool = False
    """Whether all draw from the same samples, as the ranks of Lightning do."""


KINDS: dict[str, dict[str, Any]] = {
    "alike": {"alpha": ALIKE, "size_spread": 0.0},
    "unequal": {"size_spread": 1.0, "steps": None},
    "unlike": {"alpha": 0.15},
    "other sensors": {"sensor_noise": 0.4},
    "sampled": {"sites": 40, "sampled": 10, "f": 2},
    "converged": {"hidden": 0, "alpha": ALIKE, "steps": None, "epochs": 8, "lr": 0.5, "rounds": 15},
    "pretrained": {"earlier_steps": 600},
    "partly frozen": {"earlier_steps": 100, "hidden": 20, "is_frozen": True},
    "Adam": {"has_adam": True, "lr": 0.005},
    "rare classes": {"rare_share": 0.08},
    "long": {"rounds": 200},
    "gradients": {"steps": 1, "reports": "nothing", "rounds": 100, "lr": 0.3},
    "ranks": {"steps": 1, "reports": "nothing", "rounds": 100, "lr": 0.3, "is_data_parallel": True},
}
FAULTY_KINDS = [kind for kind in KINDS if kind not in ("long", "ranks")]


def draw_federation(kind: str, seed: int) -> Federation:
    number = crc32(f"{kind} {seed}".encode())
    random = np.random.default_rng(number)

    def draw(*values: Any) -> Any:
        return values[random.integers(len(values))]

    sites, f = draw((3, 1), (4, 1), (5, 1), (5, 1), (7, 1), (7, 2), (10, 2), (10, 2), (15, 3))
    federation = Federation(
        seed=number,
        data=draw(*UNUSED_DATA) if is_unused(seed) else draw(*DATA_FOR_CHOICE),
        sites=sites,
        f=f,
        rule=draw(*RULES),
        hidden=draw(0, 20),
        lr=draw(0.05, 0.1, 0.2),
        alpha=draw(ALIKE, ALIKE, 2.0, 0.5),
        size_spread=draw(0.0, 0.5),
        steps=draw(None, None, 5),
        reports=draw("nothing", "size", "size and loss", "size and loss"),
    )
    federation = replace(federation, **KINDS[kind])
    if federation.is_data_parallel:
        return replace(federation, rule="clamped_mean", sites=max(4, sites), rare_share=draw(1.0, 0.08))
    if federation.steps is None and federation.reports == "nothing":  # a file with epochs gives the sizes
        return replace(federation, reports="size")
    return federation


@cache
def load_samples(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return flat inputs and their classes. Images get 7 x 7 or 8 x 8 pixels, and the tables are made here."""
    random, count = np.random.default_rng(crc32(name.encode())), POOL_SAMPLES + TEST_SAMPLES
    x = random.normal(size=(count, FEATURES))
    if name == "clusters":
        y = random.integers(10, size=count)
        x += 0.5 * random.normal(size=(10, FEATURES))[y]
    elif name == "rings":
        y = random.integers(4, size=count)
        x = x * (0.6 + 0.2 * y[:, None]) + 0.35 * random.normal(size=(4, FEATURES))[y]
    elif name in ("table", "counts"):
        if name == "counts":
            x = random.poisson(1.0, x.shape) - 1.0
        y = (x @ random.normal(0, 0.6, FEATURES) + random.logistic(size=count) > 0).astype(int)
    else:
        pixels, labels = getattr(images, f"load_{name}")()[:2]
        pixels = avg_pool2d(pixels[:count], pixels.shape[-1] // 7).flatten(1).numpy()
        x, y = (pixels - pixels.mean()) / pixels.std(), labels[:count].numpy()
    return x.astype(np.float32), y


@dataclass(frozen=True)
class Samples:
    x: np.ndarray
    y: np.ndarray


def draw_sites(federation: Federation, random: Generator) -> tuple[list[Samples], Samples, Samples]:
    """Return the samples of each site, those of the training before the first round, and those of the test."""
    x, y = load_samples(federation.data)
    test, x, y = Samples(x[:TEST_SAMPLES], y[:TEST_SAMPLES]), x[TEST_SAMPLES:], y[TEST_SAMPLES:]
    classes = int(y.max()) + 1
    frequencies = np.where(np.arange(classes) % 2, federation.rare_share, 1.0)

    def draw_samples(count: int, shares: np.ndarray) -> Samples:
        chances = (shares * frequencies / np.bincount(y))[y] + 1e-12
        chosen = random.choice(len(y), count, p=chances / chances.sum())
        return Samples(x[chosen], y[chosen])

    common = draw_samples(2_000, np.ones(classes))
    if federation.is_data_parallel:
        return [common] * federation.sites, common, test
    sites = []
    for _ in range(federation.sites):
        size = np.clip(federation.size * random.lognormal(0, federation.size_spread), 10, 10 * federation.size)
        site = draw_samples(int(size), random.dirichlet(np.full(classes, federation.alpha * max(1, 6 / classes))))
        pattern = random.normal(0, federation.sensor_noise, x.shape[1]).astype(np.float32)
        sites.append(Samples(site.x + pattern, site.y))
    return sites, common, test
