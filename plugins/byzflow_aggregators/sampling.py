"""Random coordinates, spread evenly over all layers."""

import torch
from torch import Tensor


def sample_coordinates(d: int, count: int, rng: torch.Generator, start: int = 0, stop: int | None = None) -> Tensor:
    """Return `count` different coordinates of d in ascending order, a random one from each of `count` equal blocks.

    Each coordinate is as likely as any other, and no layer is missed by chance. With `start` and `stop`, only these
    blocks are used, so that a large sample can be drawn piece by piece.
    """
    edges = torch.arange(start, (count if stop is None else min(stop, count)) + 1) * d // count
    offset = torch.rand(len(edges) - 1, generator=rng, dtype=torch.float64) * edges.diff()
    return edges[:-1] + offset.long()
