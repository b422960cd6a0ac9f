"""The passes over many small problems, with operations of torch."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from byzflow.engine.passes.with_torch.tiling import find_nonfinite_rows
from byzflow.layout import send_to_device
from byzflow.ranks import RankMean
from byzflow.rows import clamp_to_float64

MAX_GATHERED_ELEMENTS = 1 << 20


class StackPasses:
    """The passes over problems that share m vectors. `indices`, (problems, n), names the rows of each."""

    def __init__(self, vectors: Sequence[Tensor]) -> None:
        self.vectors = vectors

    def find_nonfinite(self) -> Tensor:
        """Return which vectors hold NaN or Inf, (m,) bool."""
        step = self.count_per_gather(1)
        batches = (self.vectors[first : first + step] for first in range(0, len(self.vectors), step))
        return torch.cat([find_nonfinite_rows(torch.stack([*batch])) for batch in batches]).cpu()

    def compute_squared_norms(self, indices: Tensor, own: int) -> Tensor:
        """Return the squared distances to row `own`, or with -1 to the origin: (problems, n)."""
        lengths = (tile if own < 0 else tile - tile[:, own : own + 1] for tile in self._iter_tiles(indices))
        return torch.cat([tile.square().sum(-1) for tile in lengths]).cpu()

    def compute_inner_products(self, indices: Tensor) -> Tensor:
        """Return the inner products of the rows and the origin, (problems, n + 1, n + 1)."""
        blocks = []
        for tile in self._iter_tiles(indices):
            middle = torch.linalg.vector_norm(tile, dim=2).argsort(1)[:, (indices.shape[1] - 1) // 2]
            points = torch.cat([tile, torch.zeros_like(tile[:, :1])], 1) - tile.take_along_dim(middle[:, None, None], 1)
            blocks.append(points @ points.mT)
        return torch.cat(blocks).cpu()

    def combine_rows(self, indices: Tensor, weights: Tensor) -> Tensor:
        """Return the combinations of the rows, (problems, k, d), for weights (problems, k, n)."""
        template = self.vectors[0]
        parts = torch.split(send_to_device(weights, template.device), self.count_per_gather(indices.shape[1]))
        tiles = self._iter_tiles(indices)
        return torch.cat([(part @ tile).to(template.dtype) for part, tile in zip(parts, tiles, strict=True)])

    def rank_separately(self, indices: Tensor, mixing: Tensor | None, rule: RankMean) -> Tensor | None:
        """Return the rule's results, (problems, 1, d); None if the problems run faster side by side."""
        return None

    def count_per_gather(self, n: int) -> int:
        """Return how many problems of n rows are gathered at once."""
        return max(1, MAX_GATHERED_ELEMENTS // max(1, n * len(self.vectors[0])))

    def gather_rows(self, indices: Tensor) -> Tensor:
        """Return the rows of one problem, (n, d), or of several, (problems, n, d)."""
        return torch.stack([self.vectors[i] for i in indices.flatten().tolist()]).view(*indices.shape, -1)

    def _iter_tiles(self, indices: Tensor) -> Iterator[Tensor]:
        """Yield the rows of a few problems at a time, (problems, n, d) float64."""
        for batch in torch.split(indices, self.count_per_gather(indices.shape[1])):
            yield clamp_to_float64(self.gather_rows(batch))
