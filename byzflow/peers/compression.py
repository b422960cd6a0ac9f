"""A peer's model as the quantized change since the last model that the same peer has sent.

Peers have no common model to code against: a gossip rule gives each its own result, and a faulty peer can split any
other rule. So each receiver keeps one copy for each sender, and the mixer gets whole models, as without compression.
Any code stands for a model that its sender could also have sent whole, so the bounds of the rules hold.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.arrays.numerics import is_finite
from byzflow.errors import WireError
from byzflow.peers.mapped_arrays import allocate_mapped, copy_to_mapped
from byzflow.peers.module_contract import CODE_BITS
from byzflow.peers.module_state import State

BLOCK_NUMBERS = 128  # with one scale
CHUNK_BLOCKS = 512  # so that temporary arrays stay in the cache
MAX_ERROR_STEPS = 0.5  # a larger error of a code could make its sender look faulty


class Change(NamedTuple):
    """What travels. Parameters with NaN or Inf have neither codes nor scales."""

    codes: Tensor
    """One level for each parameter. Their length tells the width."""
    scales: Tensor
    """In bfloat16, whose product with a level is exact. So each processor decodes the same bits."""
    buffer_places: Tensor
    buffer_values: Tensor
    """Those that have changed, without loss. Without places, they are all values, or none."""
    integer_places: Tensor
    integer_values: Tensor


CHANGE_DTYPES = [torch.uint8, torch.bfloat16, torch.int64, torch.float64, torch.int64, torch.int64]


class Encoder:
    """`sent` is the model as its receivers have it. The sender mixes that too, so all peers mix the same numbers."""

    def __init__(self, first: State, bits: int) -> None:
        self.sent = first
        self._bits = bits
        self._error = allocate_mapped(len(first.parameters), first.parameters.numpy().dtype)

    def encode(self, state: State, step: float) -> tuple[State, Change | None]:
        """Return the state as it will be decoded, and its change; None if it must travel whole.

        The error of one code is added to the next one. Otherwise a number that moves far less than its block would
        never move. `step` is the norm of a usual update. After missed rounds or an explosion, `sent` lies many steps
        away, and needs a wider code.
        """
        buffers = *_list_changes(state.buffers, self.sent.buffers), *_list_changes(state.integers, self.sent.integers)
        if not is_finite(state.parameters):
            codes, scales = (torch.zeros(0, dtype=dtype, device="cpu") for dtype in CHANGE_DTYPES[:2])
            return state, Change(codes, scales, *buffers)
        if not measure_distance(self._error, None) <= step:  # that of an explosion, which the others have rejected
            self._error[:] = 0
        target = self._error
        target += state.parameters.numpy()
        for bits in sorted({self._bits, max(CODE_BITS.values())}):
            change = Change(*_quantize(target, self.sent.parameters.numpy(), bits), *buffers)
            decoded = decode_change(self.sent, change)
            if measure_distance(target, decoded.parameters.numpy()) <= MAX_ERROR_STEPS * step:
                target -= decoded.parameters.numpy()
                self.sent = decoded
                return decoded, change
        return self.restart(state), None

    def restart(self, state: State) -> State:
        """Return a copy of a finite state that travels whole."""
        self._error[:] = 0
        self.sent = store_state(state)
        return self.sent


def store_state(state: State) -> State:
    """Return a copy that takes no private memory."""
    return State(*(torch.from_numpy(copy_to_mapped(vector.numpy())) for vector in state))


def is_change(value: Any, own: State) -> bool:
    """Return whether a value has the dtypes and lengths of a change of this model."""
    if not isinstance(value, list) or not all(isinstance(part, Tensor) and part.ndim == 1 for part in value):
        return False
    if [part.dtype for part in value] != CHANGE_DTYPES:
        return False
    change = Change(*value)
    blocks = math.ceil(len(own.parameters) / BLOCK_NUMBERS)
    lengths = [(blocks * BLOCK_NUMBERS * bits // 8, blocks) for bits in CODE_BITS.values()]
    return (
        (len(change.codes), len(change.scales)) in [(0, 0), *lengths]
        and _fits(change.buffer_places, change.buffer_values, own.buffers)
        and _fits(change.integer_places, change.integer_values, own.integers)
    )


def decode_change(last: State, change: Change) -> State:
    """Return a new state, because a mix may still read the last one. Raises WireError for a place out of range."""
    buffers = _apply_changes(last.buffers, change.buffer_places, change.buffer_values)
    integers = _apply_changes(last.integers, change.integer_places, change.integer_values)
    before = last.parameters.numpy()
    parameters = allocate_mapped(len(before), before.dtype)
    if len(change.scales):
        _dequantize(change, before, parameters)
    else:
        parameters[:] = np.nan
    return State(torch.from_numpy(parameters), buffers, integers)


@np.errstate(all="ignore")
def measure_distance(vector: NDArray[Any], other: NDArray[Any] | None) -> float:
    """Return the distance to `other`, or to zero, without a copy of the vector. It is NaN unless it is finite."""
    total = 0.0
    for _, numbers in _iterate_chunks(len(vector)):
        part = vector[numbers] if other is None else vector[numbers] - other[numbers]
        total += float(np.einsum("i,i", part, part, dtype=np.float64))
    return math.sqrt(total) if math.isfinite(total) else math.nan


@np.errstate(all="ignore")
def _quantize(target: NDArray[Any], last: NDArray[Any], bits: int) -> tuple[Tensor, Tensor]:
    """The largest change of a block gets the lowest level, so its scale has a sign. No change stays exactly zero."""
    half = 2 ** (bits - 1)
    scales = torch.empty(math.ceil(len(target) / BLOCK_NUMBERS), dtype=torch.bfloat16, device="cpu")
    codes = np.empty((len(scales), BLOCK_NUMBERS * bits // 8), np.uint8)
    for blocks, numbers in _iterate_chunks(len(target)):
        drops = last[numbers] - target[numbers]
        if missing := -len(drops) % BLOCK_NUMBERS:
            drops = np.pad(drops, (0, missing))
        drops = drops.reshape(-1, BLOCK_NUMBERS)
        low = drops.min(1)
        high = drops.max(1)
        scales[blocks] = torch.from_numpy(np.where(high > -low, high, low) / -half)
        divisors = scales[blocks].float().numpy()
        drops /= np.where(divisors == 0, np.inf, divisors)[:, None]
        levels = (np.rint(drops, out=drops).clip(-half, half - 1, out=drops) + half).astype(np.uint8)
        if bits == 4:
            first, second = np.hsplit(levels, 2)
            levels = first | second << 4
        codes[blocks] = levels
    return torch.from_numpy(codes.reshape(-1)), scales


@np.errstate(all="ignore")
def _dequantize(change: Change, last: NDArray[Any], result: NDArray[Any]) -> None:
    codes = change.codes.numpy().reshape(len(change.scales), -1)
    bits = 8 * codes.shape[1] // BLOCK_NUMBERS
    for blocks, numbers in _iterate_chunks(len(last)):
        levels = codes[blocks]
        if bits == 4:
            levels = np.hstack([levels & 15, levels >> 4])
        drops = levels.astype(np.float32)
        drops -= 2 ** (bits - 1)
        drops *= change.scales[blocks].float().numpy()[:, None]
        drops += 0.0  # subtracting this zero, unlike a negative one, keeps the sign of a zero
        np.subtract(last[numbers], drops.reshape(-1)[: len(last[numbers])], out=result[numbers])


def _iterate_chunks(count: int) -> Iterator[tuple[slice, slice]]:
    """Yield the blocks of each chunk of a vector, and their numbers."""
    for first in range(0, math.ceil(count / BLOCK_NUMBERS), CHUNK_BLOCKS):
        end = first + CHUNK_BLOCKS
        yield slice(first, end), slice(first * BLOCK_NUMBERS, end * BLOCK_NUMBERS)


def _list_changes(vector: Tensor, last: Tensor) -> tuple[Tensor, Tensor]:
    """Compare the bits, so that NaN equals NaN. A place takes as many bytes as a value."""
    places = torch.from_numpy(np.flatnonzero(vector.numpy().view(np.int64) != last.numpy().view(np.int64)))
    if 2 * len(places) > len(vector):
        return places[:0], vector
    return places, vector[places]


def _fits(places: Tensor, values: Tensor, vector: Tensor) -> bool:
    if not len(places):
        return len(values) in (0, len(vector))
    return len(places) == len(values) <= len(vector)


def _apply_changes(last: Tensor, places: Tensor, values: Tensor) -> Tensor:
    if not len(values):
        return last
    if not len(places):
        return torch.from_numpy(copy_to_mapped(values.numpy()))
    if not 0 <= places.min() <= places.max() < len(last):
        raise WireError("it sent a change of a buffer that this model lacks")
    vector = copy_to_mapped(last.numpy())
    vector[places.numpy()] = values.numpy()
    return torch.from_numpy(vector)
