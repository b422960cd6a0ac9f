"""The model with which peers begin a run, although their seeds may differ."""

from __future__ import annotations

from collections.abc import Sequence
from logging import getLogger

import torch
from torch import Tensor

from byzflow.aggregation.model_arrays import is_statistic
from byzflow.common.numerics import is_finite
from byzflow.peers.catch_up import compute_median_state
from byzflow.peers.module_state import ModuleState, State, split_vector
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
        if factor.isfinite():
            part *= factor
    if first_buffers == "whole":
        claims = [state.buffers for state in states] + [own.buffers] * (2 * f + 1 - len(states))
        _copy_whole_buffers(module, claims, median.buffers, f)
    return median


def _copy_whole_buffers(module: ModuleState, claims: list[Tensor], median: Tensor, f: int) -> None:
    """Replace each median but those of statistics, since that of permutations, masks or orthogonal matrices is none.

    A buffer on which most peers agree wins, and similar ones keep their median. All others come from one peer, because
    they may belong together. It is the one whose sorted values are nearest to the median ones, so a faulty peer can
    choose only among usual values. The f peers that are farthest from the median itself cannot be chosen.
    """
    peers = [split_vector(claim, module.buffer_shapes) for claim in claims]
    distances = torch.zeros(len(peers), dtype=median.dtype, device=median.device)
    offsets = torch.zeros_like(distances)
    contested = {}
    are_all_random = True
    for name, result in split_vector(median, module.buffer_shapes).items():
        if is_statistic(name) or name.endswith("num_batches_tracked"):
            continue
        rows = torch.stack([peer[name].flatten() for peer in peers])
        rows.nan_to_num_(NON_FINITE_STAND_IN, NON_FINITE_STAND_IN, -NON_FINITE_STAND_IN)
        centre = rows.median(0).values
        agreeing = (rows == centre).all(1).nonzero()
        if 2 * len(agreeing) > len(peers):
            result.copy_(peers[int(agreeing[0])][name])
            continue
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
    source = min(range(len(peers)), key=lambda peer: (float(distances[peer]), claims[peer].numpy().tobytes()))
    for name, result in contested.items():
        result.copy_(peers[source][name])
    if not are_all_random:
        log.warning(
            f"the peers' first buffers differ ({format_names(contested)}), so all get those of one peer, which may be "
            "faulty. First seed the random ones equally. If others come from each site's data, list them in local=, "
            'or pass first_buffers="median" at all peers'
        )


def _are_similar(rows: Tensor, usual: Tensor) -> bool:
    """Return whether most rows lie near their median, as statistics of the data do. `usual` are typical values."""
    distances = (rows - rows.median(0).values).abs().sum(1).sort().values
    distance = distances[len(rows) // 2]  # the upper median, which more than half do not exceed
    spread = (usual - usual.mean()).abs().sum()
    return bool(distance < MAX_RELATIVE_DISTANCE * spread)
