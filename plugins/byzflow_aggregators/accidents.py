"""The mean without the updates of broken hardware."""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError
from byzflow.gram import Floats, Gram, matmul
from byzflow.operators import Mixing, faults, param
from byzflow_aggregators.claims import check_heaviest_weights

Mask = NDArray[np.bool_]
# Honest updates are unrelated by chance, but rarely large as well.
MIN_NOISE_RATIO = 1.5
# A small batch with 5 times the usual norm still has 1/5 of the others' cosines.
MAX_NOISE_COSINE_RATIO = 1 / 7
MAX_REVERSED_COSINE = -0.35
# The direction of a smaller update may be a rounding error.
MIN_DIRECTION_RATIO = 0.01


@dataclass(frozen=True)
class Accidents(Mixing):
    """Average the updates after discarding those that look like a hardware fault. Needs n >= 2f + 1.

    This is no defence against attackers, who can stay below every threshold. The reference norm is the (f + 1)-th
    largest norm, which f faulty updates cannot raise above all others. An update is discarded if it is:

    - too large: its norm exceeds `max_ratio` times the reference norm.
    - noise: its norm exceeds 1.5 times the reference norm, and its cosine similarity to the smaller updates is below a
      seventh of their mutual similarity. A small batch also gives a large norm, but stays correlated with the others.
    - reversed: it points against n - f updates, with a cosine below -0.35 to the sum of their directions. If more than
      f updates do so, the participants disagree, and none counts as reversed.

    The mean of the other updates is weighted by `sample_weights`. The last `neutral_votes` updates stand for missing
    participants: they count for the reference norm, and get no weight. So two of three participants give their mean.
    """

    name: ClassVar[str] = "accidents"
    stackable: ClassVar[bool] = True
    f: int = faults()
    max_ratio: float = param("largest norm that is kept, as a multiple of the (f + 1)-th largest", 5.0, gt=1)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        note = f"for faults, not attacks: the result's norm is at most {self.max_ratio:g} times the largest honest norm"
        return Bounds(breakdown=0.5, note=note)

    def weights(self, gram: Gram, *, sample_weights: Tensor | None = None, neutral_votes: int = 0) -> Tensor:
        """Return the weights of the mean of the kept rows, (..., n). Votes get weight only if no other row is kept."""
        if not isinstance(neutral_votes, int) or not 0 <= neutral_votes < gram.n:
            raise ExtraError(f"{self}: neutral_votes must be an int from 0 to {gram.n - 1}, got {neutral_votes!r:.80}")
        weights = np.where(self._find_faults(gram), 0.0, 1.0)
        if sample_weights is not None:
            check_heaviest_weights(self, self.f, sample_weights)
            weights *= sample_weights.numpy()
        without_votes = weights * (np.arange(gram.n) < gram.n - neutral_votes)
        weights = np.where(without_votes.any(-1, keepdims=True), without_votes, weights)
        total = weights.sum(-1, keepdims=True)
        return torch.from_numpy(weights / np.where(total > 0, total, 1.0))

    def _find_faults(self, gram: Gram) -> Mask:
        """Return which rows to drop, (..., n)."""
        norms = np.sqrt(gram.squared_norms.numpy())
        reference = np.sort(norms)[..., -1 - self.f, None]
        is_too_long = (norms / self.max_ratio > reference) | np.isinf(norms)
        has_direction = ~is_too_long & (norms > MIN_DIRECTION_RATIO * reference)
        scales = has_direction / np.where(has_direction, norms, 1.0)
        products = replace(gram, infinite=None).products.numpy()[..., : gram.n, : gram.n]
        cosines = products * scales[..., :, None] * scales[..., None, :]
        is_long = norms > MIN_NOISE_RATIO * reference
        is_noise = is_long & _find_unrelated(cosines, has_direction & ~is_long)
        faulty: Mask = is_too_long | is_noise | _find_reversed(cosines, self.f)
        return faulty


def _find_unrelated(cosines: Floats, is_typical: Mask) -> Mask:
    """Return the rows whose cosines with the typical rows are much nearer to 0 than those of these with each other."""
    squares = (cosines**2 * ~np.eye(cosines.shape[-1], dtype=bool) * is_typical[..., None, :]).sum(-1)
    count, typical_sum = is_typical.sum(-1, keepdims=True), (squares * is_typical).sum(-1, keepdims=True)
    unrelated: Mask = (count > 1) & (squares * (count - 1) < MAX_NOISE_COSINE_RATIO**2 * typical_sum)
    return unrelated


def _find_reversed(cosines: Floats, f: int) -> Mask:
    """Return the rows that point against n - f others, or none if there are more than f such rows."""
    opposed = (cosines < 0).astype(np.float64)
    sum_norms = np.sqrt(np.maximum((matmul(opposed, cosines) * opposed).sum(-1), 0))
    is_reversed = (opposed * cosines).sum(-1) < MAX_REVERSED_COSINE * sum_norms
    is_reversed &= opposed.sum(-1) >= cosines.shape[-1] - f
    few_reversed: Mask = is_reversed & (is_reversed.sum(-1, keepdims=True) <= f)
    return few_reversed
