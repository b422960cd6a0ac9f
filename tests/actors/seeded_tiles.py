"""Seeded random rows, and tiles that generate their own columns of those rows."""

import torch
from torch import Tensor

from byzflow.actors.tile import Tile


def draw_gaussian_rows(n: int, d: int, seed: int = 0) -> Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed)) + 3


class SeededTile(Tile):
    """Rows that the worker makes by itself: some columns of what everybody can make."""

    def __init__(self, n: int, d: int, start: int, stop: int) -> None:
        super().__init__(draw_gaussian_rows(n, d)[:, start:stop])
