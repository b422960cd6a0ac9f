"""The state of a metric of torchmetrics: how it is sent, checked and merged."""

from collections.abc import Callable
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor

from byzflow_lightning import internals
from byzflow_lightning.batches import iter_leaves
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.messages import DTYPES

State = dict[str, list[Tensor]]  # of a metric on one rank; an entry that is a tensor is a list of one
EncodedTensor = tuple[str, list[int], bytes]
# Two devices compute the same score up to this relative error.
SCORE_TOLERANCE = 1e-3
# Twice the samples change a total by more than this share, and a score with a bias correction by less.
MIN_TOTAL_GROWTH = 0.05


def _get_reduction_name(metric: Any, key: str) -> str:
    return getattr(internals.get_reductions(metric)[key], "__name__", "")


def _is_concatenated(metric: Any, key: str) -> bool:
    return _get_reduction_name(metric, key) == "dim_zero_cat"


def get_state(metric: Any) -> State:
    """Return the entries of a metric's state that hold tensors alone. torchmetrics does not send the others either."""
    state = {}
    for key in internals.get_reductions(metric):
        value = getattr(metric, key)
        parts = value if isinstance(value, list) else [value]
        if all(isinstance(part, Tensor) for part in parts):
            should_join = isinstance(value, list) and parts and _is_concatenated(metric, key)
            state[key] = [internals.get_reductions(metric)[key](parts)] if should_join else parts
    return state


def encode_state(state: State) -> dict[str, list[EncodedTensor]]:
    return {key: list(map(_encode_tensor, parts)) for key, parts in state.items()}


def _encode_tensor(tensor: Tensor) -> EncodedTensor:
    data = view_as_bytes(tensor).cpu().numpy().tobytes() if tensor.numel() else b""
    return str(tensor.dtype), list(tensor.shape), data


def decode_state(message: dict[str, list[EncodedTensor]] | None, metric: Any) -> State | None:
    """Return the state in a rank's message; None if the rank sent none, or one that does not fit the metric."""
    if message is None or not message.keys() <= internals.get_reductions(metric).keys():
        return None
    if any(len(parts) != 1 for key, parts in message.items() if key not in internals.list_growing_entries(metric)):
        return None
    on_cpu = internals.list_growing_entries(metric) if metric.compute_on_cpu else []
    state = {}
    try:
        for key, parts in message.items():
            device = "cpu" if key in on_cpu else metric.device
            state[key] = [_decode_tensor(*part).to(device) for part in parts]
    except KeyError, ValueError, RuntimeError, TypeError:
        return None
    return state


def _decode_tensor(dtype: str, shape: list[int], data: bytes) -> Tensor:
    flat = torch.frombuffer(bytearray(data), dtype=DTYPES[dtype]) if data else torch.empty(0, dtype=DTYPES[dtype])
    return flat.view(shape)


def is_finite(metric: Any, state: State, f: int) -> bool:
    """Return whether a state has neither NaN nor Inf. With f = 0, its lists of samples may have both."""
    for key, parts in state.items():
        if key in internals.list_growing_entries(metric) and not f:
            continue
        starts_at_inf = _get_reduction_name(metric, key) in ("dim_zero_max", "dim_zero_min")
        for part in parts:
            is_invalid = part.isnan() if starts_at_inf else ~part.isfinite()
            if is_invalid.any():
                return False
    return True


def compute_merged(metric: Any, compute: Callable[[], Any], states: list[State]) -> Any:
    """Return the result of a metric for the states of several ranks, merged as torchmetrics does.

    The metric holds the merged state only during this call, and then gets its own back.
    """
    entries = {}
    for key in states[0]:
        reduce = internals.get_reductions(metric)[key]
        parts = [state[key] for state in states]
        merged: Any = [part for row in zip_longest(*parts) for part in row if part is not None]
        if not isinstance(getattr(metric, key), list):
            merged = torch.stack(merged)
        elif not merged and _is_concatenated(metric, key):
            merged = [torch.empty(0, device=metric.device, dtype=metric.dtype)]
        entries[key] = reduce(merged) if reduce is not None and len(merged) > 0 else merged
    count = internals.count_updates(metric) or len(states) - 1  # no warning if only this rank has no samples
    with internals.override_attributes(metric, **entries):
        return internals.compute_without_sync(metric, compute, count)


def flatten_result(result: Any) -> Tensor:
    """Return all real numbers of a result as one vector on the host."""
    parts = [part for part in iter_leaves(result) if isinstance(part, Tensor | int | float)]
    vectors = [torch.as_tensor(part, device="cpu").detach().real.flatten().double() for part in parts]
    return torch.cat(vectors) if vectors else torch.zeros(0, dtype=torch.float64, device="cpu")


def is_total(metric: Any, once: Tensor, twice: Tensor) -> bool:
    """Return whether a result grows with the samples, from its numbers for some samples and for each of them twice."""
    if once.shape != twice.shape:  # it lists the samples
        return False
    if "indexes" in internals.list_growing_entries(metric):  # a retrieval metric would repeat documents within a query
        return False
    is_same = twice.isclose(once, MIN_TOTAL_GROWTH, 0, equal_nan=True)
    if is_same.all():
        return False
    if internals.list_growing_entries(metric):  # repeated samples also change a clustering's score, but less evenly
        return bool((is_same | twice.isclose(2 * once, SCORE_TOLERANCE, 0)).all())
    return True


def average_states(metric: Any, states: list[State]) -> State:
    """Return the state of an average rank: the mean of each sum, and the first rank's other entries."""
    average = dict(states[0])
    for key, parts in states[0].items():
        is_sum = _get_reduction_name(metric, key) == "dim_zero_sum"
        if is_sum and key not in internals.list_growing_entries(metric):
            mean = torch.stack([state[key][0] for state in states]).sum(0) / len(states)
            is_count = mean.dtype != parts[0].dtype
            average[key] = [mean.round().to(parts[0].dtype) if is_count else mean]
    return average
