"""A byzflow plugin with a stateful aggregator, which excludes clients and says why."""

import math
import zlib
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

import byzflow
from byzflow.gram import Floats
from byzflow.operators import Exclusion
from byzflow.parameters import faults, param
from byzflow.passes import ArrayPasses, ClippedSum

MAX_NORM_RATIO = 1.5  # of an array, to the (f + 1)-th largest
MAX_MATRICES = 4  # that are compared, so that the state does not grow with the model
MIN_SIDE = 3
BLOCK_SIDE = 24  # rows and columns that are sampled of each matrix
DECAY = 0.7  # of a client's direction and of its score
MIN_AGREEMENT = 0.05  # of the others; below it, nobody is judged
TINY = 1e-30


@dataclass(frozen=True)
class SkewFreeMean(byzflow.ScreenedMixing):
    """Average clipped updates, and exclude up to f clients that disagree with the others once label skew is removed.

    The update of a matrix is a sum of products of errors and inputs. Label skew acts along the mean input, which is the
    leading right singular vector of all updates. Without that direction, honest clients agree well on non-IID labels.
    An honest client with other inputs does not, and is excluded. A model without matrices is only clipped.
    """

    name: ClassVar[str] = "skew_free_mean"
    direction = byzflow.sender_state(vector=True)
    score = byzflow.sender_state()
    is_excluded = byzflow.sender_state()
    seed = byzflow.shared_state()
    f: int = faults()
    threshold: float = param("share of the others' agreement that a client must lack to be excluded", 0.4, gt=0, lt=1)

    def weights(self, arrays: ArrayPasses, state: Any) -> ClippedSum:  # type: ignore[override]
        """Return how each array is clipped, and the weight of each update."""
        if state.seed is None:  # from all updates, so that no client knows which coordinates are compared
            state.seed = zlib.crc32(np.sort(np.round(64 * np.log2(arrays.norms.l2[0] + TINY))).astype("<i8").tobytes())
        sample = sample_blocks(arrays, np.random.default_rng(state.seed))
        if state.direction.shape == sample.shape:
            sample += DECAY * state.direction
        state.direction = sample
        state.score = DECAY * state.score + (1 - DECAY) * self.measure_shortfalls(sample)
        thresholds = np.where(state.is_excluded, self.threshold / 2, self.threshold)
        state.is_excluded = state.score > np.maximum(thresholds, self.find_reference(state.score))

        norms = np.maximum(arrays.norms.l2, TINY)
        scales = np.minimum(1, MAX_NORM_RATIO * self.find_reference(norms) / norms)
        limits = MAX_NORM_RATIO * self.find_reference(arrays.norms.peaks)
        return ClippedSum(scales, limits, ~state.is_excluded / np.sum(~state.is_excluded))

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        """Return why the client with this state is excluded, for the log, the audit and the verdict."""
        if not state.is_excluded:
            return None
        return Exclusion(f"without label skew, it agrees {min(state.score, 1):.0%} less than the others")

    def measure_shortfalls(self, directions: Floats) -> Floats:
        """Return the share of the (f + 1)-th lowest mean cosine that each client lacks, from 0 to 1."""
        units = normalize_rows(directions)
        cosines = np.sort(units @ units.T)
        agreements = cosines[:, : len(units) - max(self.f, 1)].sum(1) / max(len(units) - self.f, 1)  # no accomplices
        usual = -self.find_reference(-agreements)
        if usual < MIN_AGREEMENT:
            return np.zeros(len(units))
        return np.clip(1 - agreements / usual, 0, 1)

    def find_reference(self, values: Floats) -> Floats:
        """Return the (f + 1)-th largest along the last axis. f attackers cannot raise it above all honest values."""
        return np.sort(values)[..., -1 - self.f, None]


def sample_blocks(arrays: ArrayPasses, generator: np.random.Generator) -> Floats:
    """Return a block of some matrices of each update, without its leading direction: (n, coordinates)."""
    shapes = {index: (shape[0], math.prod(shape[1:])) for index, shape in enumerate(arrays.shapes) if shape}
    matrices = [index for index, shape in shapes.items() if min(shape) >= MIN_SIDE]
    blocks = [np.zeros((arrays.n, 1))]
    for index in generator.permutation(matrices)[:MAX_MATRICES]:
        rows, columns = (generator.choice(side, min(side, BLOCK_SIDE), replace=False) for side in shapes[index])
        positions = (rows[:, None] * shapes[index][1] + columns).ravel()
        values = arrays.pick_values(np.full(len(positions), index), positions)
        block = normalize_rows(values).reshape(-1, len(columns))
        leading = np.linalg.eigh(block.T @ block)[1][:, -1]
        block -= np.outer(block @ leading, leading)
        blocks.append(normalize_rows(block.reshape(arrays.n, -1)))
    return np.hstack(blocks)


def normalize_rows(rows: Floats) -> Floats:
    """Return the rows with norm 1. A row that holds only rounding errors stays small."""
    return rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), 1e-12)


@byzflow.hookimpl
def byzflow_aggregators() -> list[type[byzflow.Operator]]:
    """Return the operators of this module."""
    return [SkewFreeMean]
