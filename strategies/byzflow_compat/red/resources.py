"""Red's plan for a machine: CPUs and GPUs for each node, or an error with numbers if they do not fit."""

import warnings
from dataclasses import asdict, dataclass
from random import Random
from typing import Any

from byzflow.common.system import count_processors
from byzflow.errors import FederationError

UNITS = 10_000  # parts of a CPU or GPU, as in Ray
CHOICES = {"split": ("uniform", "random"), "strategy": ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")}


@dataclass(frozen=True)
class Bundle:
    """The share of one node: CPUs, and a part of one GPU or several whole ones, by their numbers."""

    cpus: float
    gpus: float = 0.0
    gpu_ids: tuple[int, ...] = ()


@dataclass(frozen=True)
class Resources:
    """The broker's CPUs and one bundle per node. Together they never exceed the machine."""

    cpus: float
    gpus: int
    broker: float
    bundles: tuple[Bundle, ...]
    strategy: str = "PACK"

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def plan(
    num_nodes: int,
    cpus: float | None = None,
    gpus: int | None = None,
    split: str = "uniform",
    strategy: str = "PACK",
    *,
    cpus_per_node: float | None = None,
    gpus_per_node: float | None = None,
    seed: int = 0,
) -> Resources:
    """Return a plan that divides `cpus` and `gpus` among nodes and a broker. Default: those of this process.

    The broker gets a tenth of the CPUs, at most 2. The nodes share the rest with a "uniform" or "random" `split`, or
    get `cpus_per_node`. `gpus_per_node` is a share of one GPU, at most 1, or a whole number. By default, all GPUs are
    shared out. Raises FederationError, with numbers, if the shares do not fit.
    """
    for name, value in (("split", split), ("strategy", strategy)):
        if value not in CHOICES[name]:
            raise FederationError(f"{name} is {' or '.join(map(repr, CHOICES[name]))}, got {value!r}")
    cpus = float(count_processors()) if cpus is None else float(cpus)
    if gpus is None:
        import torch

        gpus = torch.cuda.device_count()
    if num_nodes < 1 or not 0 < cpus < float("inf") or gpus < 0:
        raise FederationError(f"a plan needs num_nodes >= 1, cpus > 0, gpus >= 0, got {num_nodes}, {cpus:g}, {gpus}")
    broker = int(min(2.0, cpus / 10) * UNITS)
    rest = int(cpus * UNITS) - broker
    share = rest // num_nodes if cpus_per_node is None else round(cpus_per_node * UNITS)
    if share < 1 or share * num_nodes > rest:
        raise FederationError(
            f"{num_nodes} nodes with {share / UNITS:g} CPUs each, and {broker / UNITS:g} for the broker, do not fit on "
            f"{cpus:g}: at most {rest // num_nodes / UNITS:g} each"
        )
    shares = [share] * num_nodes
    if split == "random" and cpus_per_node is None:
        rng = Random(f"{seed}/resources")
        weights = [rng.expovariate(1.0) for _ in shares]
        free = (rest - num_nodes) * (1 - 1e-12) / sum(weights)
        shares = [1 + int(free * weight) for weight in weights]
    cards = _assign_gpus(num_nodes, gpus, gpus_per_node)
    bundles = tuple(Bundle(share / UNITS, *card) for share, card in zip(shares, cards, strict=True))
    return Resources(cpus, gpus, broker / UNITS, bundles, strategy)


def _assign_gpus(n: int, gpus: int, per_node: float | None) -> list[tuple[float, tuple[int, ...]]]:
    """Return for each node the share of a GPU, or the number of GPUs, and their numbers."""
    if per_node is not None and (per_node < 0 or (per_node > 1 and per_node != int(per_node))):
        raise FederationError(f"gpus_per_node is a share of one GPU, 0 to 1, or a whole number, got {per_node:g}")
    if not gpus or per_node == 0:
        if per_node:
            warnings.warn(f"there is no GPU: {n} nodes that ask for {per_node:g} each run on CPUs", stacklevel=3)
        return [(0.0, ())] * n
    if per_node is None:
        per_node = gpus // n or UNITS // -(-n // gpus) / UNITS
    nodes_per_gpu = int(1 / per_node) if per_node < 1 else 1
    gpus_each = max(1, int(per_node))
    if n > (fit := nodes_per_gpu * (gpus // gpus_each)):
        raise FederationError(f"{n} nodes with {per_node:g} GPUs each: {fit} fit on the {gpus} there are")
    return [
        (float(per_node), tuple(range(k // nodes_per_gpu * gpus_each, (k // nodes_per_gpu + 1) * gpus_each)))
        for k in range(n)
    ]
