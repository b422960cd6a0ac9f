"""The division of samples among nodes by random shares of each label."""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError, SpecError

Indices = NDArray[np.int64]
"""The sorted indices of one node's samples."""
MAX_ALPHA = 1e300  # sums of larger draws overflow, and beyond 1e15 all shares are equal


def draw_parts(
    name: str, scheme: Callable[..., list[Indices]], labels: Indices, nodes: int, seed: int, **options: float
) -> list[Indices]:
    """Return each node's samples by a scheme such as `dirichlet`. Raises DataError if a node would get none."""
    if not 1 <= nodes <= len(labels):
        raise DataError(f"{len(labels)} samples cannot be divided among {nodes} nodes: each needs at least one")
    parts = scheme(labels, nodes, np.random.default_rng([seed, 1]), **options)
    if empty := [node for node, part in enumerate(parts) if not len(part)]:
        raise DataError(
            f"partition {name} leaves {len(empty)} of {nodes} nodes, node {empty[0]} first, without a sample of "
            f"{len(labels)}: use fewer nodes or a milder skew"
        )
    return [np.sort(np.asarray(part, dtype=np.int64)) for part in parts]


def dirichlet(labels: Indices, nodes: int, rng: np.random.Generator, *, alpha: float = 0.5) -> list[Indices]:
    """Divide each label by shares drawn from Dirichlet(alpha, ..., alpha). Nodes differ more for a smaller alpha.

    An empty node gets one sample from the largest node, because it could not train without data. Source: Hsu et al.,
    2019, https://arxiv.org/abs/1909.06335
    """
    check_alpha("dirichlet", alpha)
    parts: list[list[int]] = [[] for _ in range(nodes)]
    for label in np.unique(labels):
        members = np.flatnonzero(labels == label)
        cuts = np.cumsum(draw_shares(rng, nodes, alpha))[:-1] * len(members)
        for part, chunk in zip(parts, np.split(members, cuts.round().astype(int)), strict=True):
            part.extend(chunk.tolist())
    for part in parts:
        if not part:
            part.append(max(parts, key=len).pop())
    return [np.array(part, dtype=np.int64) for part in parts]


def draw_shares(rng: np.random.Generator, nodes: int, alpha: float) -> NDArray[np.float64]:
    """Return random shares (nodes,) that sum to 1. If numpy only draws zeros, one node gets everything."""
    shares = rng.dirichlet(np.full(nodes, min(alpha, MAX_ALPHA)))
    return shares if np.isfinite(shares).all() else np.eye(nodes)[rng.integers(nodes)]


def check_alpha(scheme_name: str, alpha: float) -> None:
    if not 0 < alpha < np.inf:
        raise SpecError(f"{scheme_name}: alpha must be a finite number > 0, got {alpha!r}")
