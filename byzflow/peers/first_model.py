"""The model with which peers begin a run, although their seeds may differ."""

from __future__ import annotations

from collections.abc import Sequence
from logging import getLogger

import torch
from torch import Tensor

from byzflow.aggregation.common_numbers import find_majority, restore_numbers
from byzflow.aggregation.model_arrays import is_statistic
from byzflow.common.numerics import is_finite, view_bits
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

    A buffer on which most peers agree wins, and similar ones keep their median. All others come from one peer, because
    they may belong together. It is the one whose sorted values are nearest to the median ones, so a faulty peer can
    choose only among usual values. The f peers that are farthest from the median itself cannot be chosen.
    """
    peers = [module.split_buffers(claim) for claim in claims]
    class_weights = module.find_class_weights()
    distances = median.buffers.new_zeros(len(peers))
    offsets = torch.zeros_like(distances)
    contested = {}
    are_all_random = True
    for name, result in module.split_buffers(median).items():
        if is_statistic(name) or name.endswith("num_batches_tracked") or name in class_weights:
            continue
        agreeing = sum(torch.equal(view_bits(peer[name]), view_bits(result)) for peer in peers)
        if 2 * agreeing > len(peers):
            continue
        rows = torch.stack([peer[name].flatten() for peer in peers]).double()
        rows.nan_to_num_(NON_FINITE_STAND_IN, NON_FINITE_STAND_IN, -NON_FINITE_STAND_IN)
        centre = rows.median(0).values
        ordered = rows.sort(1).values
        usual = ordered.median(0).values
        is_mask = len(usual) > 2 and bool(torch.isin(usual, usual[[0, -1]]).all())
        is_measured = name in module.float_buffers and not is_mask  # a median of masks or indices is none
        if len(usual) == 1 or (is_measured and _are_similar(rows, usual)):
            continue
        contested[name] = result
        is_permutation = torch.equal(usual, torch.arange(len(usual)).to(usual))
        are_all_random &= is_permutation or "parametrizations" in name.split(".")  # as of torch's `orthogonal`
        scale = usual.abs().sum().clamp(min=1 / NON_FINITE_STAND_IN)
        distances += (ordered - usual).abs().sum(1) / scale
        offsets += (rows - centre).abs().sum(1) / scale
    if not contested:
        return
    distances[offsets > offsets.sort().values[-1 - f]] = torch.inf
    # Each peer lists the claims in another order, so their bytes break a tie.
    source = min(range(len(peers)), key=lambda peer: (float(distances[peer]), _list_bytes(claims[peer])))
    for name, result in contested.items():
        result.copy_(peers[source][name])
    if not are_all_random:
        log.warning(
            f"the peers' first buffers differ ({format_names(contested)}), so all get those of one peer, which may be "
            "faulty. First seed the random ones equally. If others come from each site's data, list them in local=, "
            'or pass first_buffers="median" at all peers'
        )


def _list_bytes(state: State) -> list[bytes]:
    return [vector.numpy().tobytes() for vector in (state.buffers, state.integers)]


def _are_similar(rows: Tensor, usual: Tensor) -> bool:
    """Return whether most rows lie near their median, as statistics of the data do. `usual` are typical values."""
    distances = (rows - rows.median(0).values).abs().sum(1).sort().values
    distance = distances[len(rows) // 2]  # the upper median, which more than half do not exceed
    spread = (usual - usual.mean()).abs().sum()
    return bool(distance < MAX_RELATIVE_DISTANCE * spread)
