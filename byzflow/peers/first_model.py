"""The model with which peers begin a run, although their seeds may differ."""

from collections.abc import Iterable, Sequence
from logging import getLogger

import torch
from torch import Tensor

from byzflow.aggregation.arrays.common_numbers import find_majority, restore_numbers
from byzflow.aggregation.arrays.model_arrays import is_statistic
from byzflow.common.arrays.numerics import is_finite, view_bits
from byzflow.peers.catch_up import compute_median_state
from byzflow.peers.module_state import ModuleState, State
from byzflow.peers.module_warnings import format_names

log = getLogger("byzflow")
NON_FINITE_STAND_IN = 1e30  # masks and observers hold Inf, which must be comparable
MAX_RELATIVE_DISTANCE = 0.25  # from the median. Independent draws lie at least half their own spread from it


def choose_first_state(
    module: ModuleState, own: State, others: Sequence[State], f: int, first_buffers: str = "whole"
) -> State:
    """Return the median, with the median norm in each array, because a median of random arrays is too small."""
    states = [own, *others]
    median = compute_median_state(states, own, f)
    models = [state.parameters for state in states if is_finite(state.parameters)]
    models += [own.parameters] * (2 * f + 1 - len(models))
    sizes = [shape.numel() for shape in module.layers.values()]
    layers = [model.split_with_sizes(sizes) for model in (median.parameters, *models)]
    for part, *arrays in zip(*layers, strict=True):
        factor = torch.stack([array.norm() for array in arrays]).median() / part.norm()
        # Signs may differ between peers, and must stay signs, as in the diagonal of torch's `orthogonal`.
        magnitudes, is_common = find_majority([array.abs() for array in arrays])
        signed = magnitudes.copysign(part)
        if factor.isfinite():
            part *= factor
        restore_numbers(part, signed, is_common.numpy())
    if first_buffers == "whole":
        _copy_whole_buffers(module, states + [own] * (2 * f + 1 - len(states)), median, f)
    return median


def _copy_whole_buffers(module: ModuleState, claims: list[State], median: State, f: int) -> None:
    """Replace the medians of permutations, masks and random matrices, which are none of these.

    They all come from one peer, because they may belong together.
    """
    peers = [module.split_buffers(claim) for claim in claims]
    medians = module.split_buffers(median)
    class_weights = module.find_class_weights()
    contested = {}
    for name, result in medians.items():
        if is_statistic(name) or name.endswith("num_batches_tracked") or name in class_weights:
            continue
        buffers = [peer[name] for peer in peers]
        if not _suits_median(buffers, result, is_float=name in module.float_buffers):
            contested[name] = buffers
    if not contested:
        return
    source = _choose_source(claims, contested.values(), f)
    are_all_random = all(_is_random(name, buffers) for name, buffers in contested.items())
    for name, buffers in contested.items():
        medians[name].copy_(buffers[source])
    if not are_all_random:
        log.warning(
            f"the peers' first buffers differ ({format_names(contested)}), so all get those of one peer, which may be "
            "faulty. First seed the random ones equally. If others come from each site's data, list them in local=, "
            'or pass first_buffers="median" at all peers'
        )


def _stack_buffers(buffers: list[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the peers' values of one buffer as finite rows, and the usual values: the median of the sorted rows."""
    rows = torch.stack([buffer.flatten() for buffer in buffers]).double()
    rows.nan_to_num_(NON_FINITE_STAND_IN, NON_FINITE_STAND_IN, -NON_FINITE_STAND_IN)
    return rows, rows.sort(1).values.median(0).values


def _suits_median(buffers: list[Tensor], median: Tensor, is_float: bool) -> bool:
    """Return whether a buffer is a scalar, is equal at most peers, or is similar at most, as statistics are."""
    agreeing = sum(torch.equal(view_bits(buffer), view_bits(median)) for buffer in buffers)
    if 2 * agreeing > len(buffers) or median.numel() == 1:
        return True
    rows, usual = _stack_buffers(buffers)
    is_mask = len(usual) > 2 and bool(torch.isin(usual, usual[[0, -1]]).all())
    if is_mask or not is_float:  # a median of masks or indices is none
        return False
    distances = (rows - rows.median(0).values).abs().sum(1).sort().values
    distance = distances[len(rows) // 2]  # the upper median, which more than half do not exceed
    spread = (usual - usual.mean()).abs().sum()
    return bool(distance < MAX_RELATIVE_DISTANCE * spread)


def _is_random(name: str, buffers: list[Tensor]) -> bool:
    """Return whether a buffer is a permutation, or belongs to a parametrization such as torch's `orthogonal`."""
    _, usual = _stack_buffers(buffers)
    return torch.equal(usual, torch.arange(len(usual)).to(usual)) or "parametrizations" in name.split(".")


def _choose_source(claims: list[State], contested: Iterable[list[Tensor]], f: int) -> int:
    """Return the peer whose sorted values are nearest to the usual ones, so a faulty one cannot choose others."""
    distances = claims[0].buffers.new_zeros(len(claims))
    offsets = torch.zeros_like(distances)
    for rows, usual in map(_stack_buffers, contested):
        scale = usual.abs().sum().clamp(min=1 / NON_FINITE_STAND_IN)
        distances += (rows.sort(1).values - usual).abs().sum(1) / scale
        offsets += (rows - rows.median(0).values).abs().sum(1) / scale
    distances[offsets > offsets.sort().values[-1 - f]] = torch.inf  # the f peers that are farthest from the median
    # Each peer lists the claims in another order, so their bytes break a tie.
    return min(range(len(claims)), key=lambda peer: (float(distances[peer]), _list_bytes(claims[peer])))


def _list_bytes(state: State) -> list[bytes]:
    return [vector.numpy().tobytes() for vector in (state.buffers, state.integers)]
