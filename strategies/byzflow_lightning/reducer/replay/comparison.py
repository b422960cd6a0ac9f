"""Find operations that had the same inputs on two ranks, and other results: in any bit, or beyond rounding.

Comparing only the final gradients could not tell this: a network amplifies rounding errors without any bound.
"""

import zlib
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from byzflow_lightning.reducer.replay.operations import ATOMIC_SUMS, SKETCH_SIZE, Operation, OperationTrace

Floats = NDArray[np.float64]
Mask = NDArray[np.bool_]
ROW = np.dtype(
    [("key", "<i8"), ("digest", "<u4"), ("varies", "<i4"), ("sensitivity", "<f4"), ("sketch", "<f4", SKETCH_SIZE)]
)
"""One input or result of an operation, as the ranks exchange it. A sensitivity is NaN unless it was measured.

`digest` stands for its bits, and `varies` is 1 if a repetition on the same rank has given other ones.
"""
MIN_VOTERS = 2  # other ranks with equal bits; one alone could be the faulty one
FLOAT32_EPS = 2.0**-23
# The unit is the dtype's last bit; in a sum, that of float32 times the root of the number of terms.
ROUNDINGS = 4
SUM_ROUNDINGS = 8
MIN_TERMS = 64
EVEN_AMPLIFICATION = 16
# Input errors beyond rounding may lie in the few values that matter most.
AMPLIFICATION = 100
OTHER_INPUT_ERROR = 0.25
UNEXPLAINED_ROUNDINGS = 1000  # an error of an input beyond so many is worth a line in the log
# Beyond these, the sums of a sketch lose their precision.
MIN_VALUE, MAX_NORM = 1e-30, 1e30


class Comparison(NamedTuple):
    """This rank against one other, for each row of this rank. `errors` is relative to the other's norm.

    Inputs have drifted if they differ by more than one operation's rounding, and are other inputs far beyond that.
    """

    is_judged: Mask
    differs: Mask
    has_drifted: Mask
    has_other_inputs: Mask
    errors: Floats


class Vote(NamedTuple):
    """The bits of this rank against those of all others with its device model, for each row of this rank."""

    is_decided: Mask  # a voter has confirmed this result, or it has lost
    is_lost: Mask  # all voters agree on another result
    has_hidden_cause: bool  # this rank's first difference from all others lies in an input


class Record:
    """The operations of one replay on this rank, with one row for each of their inputs and results."""

    def __init__(self, trace: OperationTrace) -> None:
        self.operations = operations = trace.operations
        self.has_attention_dropout = trace.has_attention_dropout
        counts = np.array([len(operation.sizes) for operation in operations], dtype=np.int64)
        self._starts = counts.cumsum() - counts
        self.owners = np.repeat(np.arange(len(operations)), counts)  # the operation of each row
        slots = np.arange(len(self.owners)) - self._starts[self.owners]
        self.is_result = slots >= self._spread([operation.input_count for operation in operations])
        self.places = (self._spread([operation.place for operation in operations]) + slots).tolist()
        self.rows = np.zeros(len(self.owners), ROW)
        self.rows["key"] = self._spread([operation.key for operation in operations]) + slots
        if trace.sketches:
            words = torch.stack(trace.sketches).cpu().numpy()
            self.rows["sketch"] = words[:, 0].view(np.float32)
            self.rows["digest"] = list(map(zlib.crc32, words))
        self.rows["sensitivity"] = np.nan
        if trace.sensitivities:
            sensitivities = torch.stack(trace.sensitivities).cpu().numpy()
            self.rows["sensitivity"][self.is_result] = np.nan_to_num(sensitivities, nan=np.inf, posinf=np.inf)
        self._find_limits()

    def _spread(self, values: list[Any]) -> NDArray[Any]:
        return np.array(values, dtype=None if values else np.int64)[self.owners]

    def _find_limits(self) -> None:
        dtypes = [dtype for operation in self.operations for dtype in operation.dtypes]
        ranges = {dtype: torch.finfo(dtype if dtype.is_floating_point else torch.float32) for dtype in set(dtypes)}
        sizes = np.array([size for operation in self.operations for size in operation.sizes], dtype=np.float64)
        self._is_exact = np.array([not dtype.is_floating_point for dtype in dtypes], dtype=bool)
        self._is_product = self._spread([operation.is_product for operation in self.operations]).astype(bool)
        own_eps = np.array([ranges[dtype].eps for dtype in dtypes])
        self._eps = np.maximum(own_eps, self._spread([operation.eps for operation in self.operations]))
        largest = self._spread([max(operation.sizes) for operation in self.operations])
        terms = np.maximum(np.sqrt(largest), largest / np.maximum(sizes, 1)).clip(MIN_TERMS)
        self._tolerances = np.maximum(ROUNDINGS * self._eps, SUM_ROUNDINGS * FLOAT32_EPS * np.sqrt(terms))
        smallest = np.array([max(ranges[dtype].tiny, MIN_VALUE) for dtype in dtypes])
        self._underflows = smallest * np.sqrt(sizes.clip(1))  # a kernel may flush smaller values to zero
        self._max_norms = np.array([min(ranges[dtype].max, MAX_NORM) / 4 for dtype in dtypes])

    def align_rows(self, rows: NDArray[Any]) -> NDArray[Any]:
        """Return another record's rows in the order of this one. Those that it lacks have the key -1."""
        missing = np.zeros(1, ROW)
        missing["key"] = -1
        missing["sensitivity"] = missing["sketch"] = np.nan
        candidates = np.concatenate([rows, missing])
        order = candidates["key"].argsort()
        indices = order[np.searchsorted(candidates["key"], self.rows["key"], sorter=order).clip(max=len(rows))]
        aligned: NDArray[Any] = candidates[np.where(candidates["key"][indices] == self.rows["key"], indices, -1)]
        return aligned

    def list_operations(self, rows: Mask) -> list[Operation]:
        return [self.operations[index] for index in np.unique(self.owners[rows])]

    def vote_on_bits(self, others: list[NDArray[Any]]) -> Vote:
        """Vote with the aligned rows of other ranks. Those with other inputs of an operation abstain from it."""
        if len(others) < MIN_VOTERS or not self.operations:
            return Vote(np.zeros_like(self.is_result), np.zeros_like(self.is_result), False)
        table = np.stack(others)
        digests = table["digest"]
        is_finite = np.isfinite(table["sketch"]).all(2)  # a missing row is not
        is_equal = digests == self.rows["digest"]
        has_equal_inputs = np.logical_and.reduceat(is_equal | self.is_result, self._starts, axis=1)[:, self.owners]
        is_voter = self.is_result & has_equal_inputs & is_finite
        usual = np.where(is_voter, digests, 0).max(0)
        is_split = (is_voter & ((digests != usual) | (table["varies"] != 0))).any(0)
        # Without atomic sums, a result that varies on this rank alone is evidence against it.
        may_vary = self._spread([bool(ATOMIC_SUMS.search(operation.name)) for operation in self.operations])
        is_excused = may_vary & (self.rows["varies"] != 0)
        has_quorum = is_voter.sum(0) >= MIN_VOTERS
        is_confirmed = has_quorum & (is_voter & is_equal).any(0)
        is_lost = has_quorum & ~(is_confirmed | is_split | is_excused)
        is_lone_input = ~self.is_result & (is_finite & ~is_equal & (digests == digests[0])).all(0)
        first_difference = is_equal.all(0).argmin()
        return Vote(is_confirmed | is_lost, is_lost, bool(is_lone_input[first_difference]))

    @np.errstate(all="ignore")
    def compare(self, other: NDArray[Any], gains: Floats) -> Comparison:
        """Compare with aligned rows. A result's gain tells how much its operation amplifies rounding errors."""
        sketches = other["sketch"].astype(np.float64)
        norms = np.linalg.norm(sketches, axis=1)
        distances = np.linalg.norm(self.rows["sketch"] - sketches, axis=1)
        errors = distances / (norms + MIN_VALUE)
        errors[self._is_exact & (distances > 0)] = np.inf
        errors[np.isfinite(norms) & np.isnan(distances)] = np.inf
        input_errors = np.where(self.is_result, 0, errors)
        if len(input_errors):
            input_errors = np.maximum.reduceat(input_errors, self._starts)[self.owners]  # NaN stays NaN
        is_even = self._is_product & (input_errors <= ROUNDINGS * self._eps)
        tolerances = self._tolerances + input_errors * np.where(is_even, EVEN_AMPLIFICATION, AMPLIFICATION)
        limits = gains * norms * tolerances + self._underflows
        is_judged = self.is_result & (input_errors < OTHER_INPUT_ERROR) & np.isfinite(limits)
        has_overflowed = ~np.isfinite(distances)  # on this rank only, since the limit is finite
        is_far = np.where(has_overflowed, norms < self._max_norms, distances > limits)
        max_explained = min(OTHER_INPUT_ERROR, UNEXPLAINED_ROUNDINGS * self._eps.max(initial=0))
        has_drifted = ~self.is_result & (errors > self._tolerances)
        has_other_inputs = self.is_result & (input_errors >= max_explained)
        return Comparison(is_judged, is_judged & is_far, has_drifted, has_other_inputs, errors)


@np.errstate(all="ignore")
def compute_gains(tables: list[NDArray[Any]]) -> Floats:
    """Return the gain of each aligned row, from the median rank's measurement. It is NaN where there is none.

    A sum whose terms cancel, as for a bias before BatchNorm, consists of rounding errors and has a huge gain.
    """
    sensitivities = np.stack([table["sensitivity"] for table in tables]).astype(np.float64)
    norms = np.stack([np.linalg.norm(table["sketch"].astype(np.float64), axis=1) for table in tables])
    gains: Floats = np.maximum(_find_low_median(sensitivities) / (_find_low_median(norms) + MIN_VALUE), 1)
    return gains


def _find_low_median(values: Floats) -> Floats:
    """Return the median of each column without NaN."""
    counts = (~np.isnan(values)).sum(0)
    medians: Floats = np.take_along_axis(np.sort(values, 0), (counts[None] - 1) // 2, 0)[0]
    return medians
