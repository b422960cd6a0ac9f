"""SyncBatchNorm that leaves out the ranks whose statistics are not finite or lie far away, and those that are excluded.

It withstands accidents. An attacker can stay within the limits, and so influence the gradients of honest ranks.
All decisions about values are made on the device, so the host does not wait for them. It reads only the batch sizes,
in the backward pass, and with "auto" the deviations of a layer's previous call.

The exact backward pass centres the gradient over all ranks. Each rank's gradient then has a large part that cancels
only in the plain sum. With unequal weights, that part corrupts the running statistics. Centring on the rank's own batch
avoids this, but loses about 1 / (batch size) of the signal, and all that tells the ranks' data apart. So the choice
depends on the batch size, on whether the ranks are exchangeable, and on how often the aggregator departs from the mean.
Each call chooses anew, since batches differ between steps, ranks and layers.
"""

import math
from dataclasses import dataclass
from logging import getLogger
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow import Operator
from byzflow.aggregation.sender_history import declares_history
from byzflow.common.torch_internals import disable_compiler
from byzflow.errors import ModelError
from byzflow_lightning.reducer.buffers.statistics_mean import PEAK_DECAY as STATISTICS_PEAK_DECAY
from byzflow_lightning.reducer.gathers import all_gather_rows
from byzflow_lightning.reducer.host.copies import HostCopy
from byzflow_lightning.reducer.program_collectives import hide_collectives, note_collective

log = getLogger("byzflow_lightning")
MAX_RATIO = 10.0
MIN_SAMPLES, MAX_RATIO_OF_FEW_SAMPLES = 4, 1000.0  # the statistics of fewer samples differ widely by chance
# A hard sample is no fault if recent gradients were as large.
PEAK_DECAY = 0.95
# From this size on, local centring trains as well as the exact pass. Below the next, it loses too much.
MIN_LOSSLESS_BATCH_SIZE = 16
MIN_USABLE_BATCH_SIZE = 4
PEAK_SHARE = 0.1
# Accidents on several ranks must not admit the next one.
MAX_RECORDED_RATIO = 1000.0
# It is not 0, since a layer's group may have no other rank.
EXCLUDED_SHARE = 1e-15


@dataclass
class SyncSettings:
    """What the layers must know of a reducer. It keeps this up to date."""

    f: int = 0
    min_local_batch_size: float = math.inf
    is_excluded: bool = False  # whether this rank's gradient is not expected to count
    has_warned: bool = False
    keeps_rare_samples: bool = False  # whether a deviation counts if other ranks recently had one as large


class DeviationHistory:
    """The recent peaks of each rank's squared deviation in one layer. They lag by one call, which saves a wait."""

    _last: HostCopy | None = None
    _peaks: Any = 0.0
    _slack = 0.0

    def update_slack(self, deviations: Tensor, f: int, eps: float) -> float:
        """Record the deviations, (n, 1). Return what to add to their reference, so that rare features are kept."""
        last, self._last = self._last, HostCopy(deviations)
        if last is None or last.source.shape != deviations.shape:
            self._peaks = self._slack = 0.0
            return eps
        values = np.nan_to_num(np.ravel(last.read().tolist()), posinf=0.0)
        reference = np.sort(values)[-1 - f] + self._slack + eps
        recorded = np.minimum(values, MAX_RECORDED_RATIO * reference)
        self._peaks = np.maximum(STATISTICS_PEAK_DECAY * self._peaks, recorded)
        self._slack = PEAK_SHARE * float(np.sort(self._peaks)[-1 - f])
        return eps + self._slack


_SETTINGS: WeakKeyDictionary[nn.Module, SyncSettings] = WeakKeyDictionary()
_PEAKS: WeakKeyDictionary[nn.Module, Tensor] = WeakKeyDictionary()  # the size of recent gradients of each layer
_DEVIATIONS: WeakKeyDictionary[nn.Module, DeviationHistory] = WeakKeyDictionary()
_forward_of_torch = nn.SyncBatchNorm.forward


def choose_min_local_batch_size(aggregator: Operator) -> float:
    """Return the batch size of a rank from which gradients are centred locally."""
    if aggregator.name == "mean" or not getattr(aggregator, "exchangeable", True):
        return math.inf
    return MIN_LOSSLESS_BATCH_SIZE if declares_history(aggregator) else MIN_USABLE_BATCH_SIZE


def protect_sync_batch_norm(model: nn.Module, settings: SyncSettings) -> None:
    """Replace the forward pass of SyncBatchNorm while a model with one lives. So its copies are protected too."""
    layers = [module for module in model.modules() if isinstance(module, nn.SyncBatchNorm)]
    if not layers:
        return
    _SETTINGS.update(dict.fromkeys(layers, settings))
    nn.SyncBatchNorm.forward = disable_compiler(_run_layer)  # type: ignore[method-assign]
    if dist.get_rank() == 0:
        log.warning(
            "SyncBatchNorm withstands broken ranks, but an attacker can influence honest gradients through it: "
            "against attackers, set sync_batchnorm=False"
        )


def _run_layer(layer: Any, input: Tensor) -> Tensor:
    if not (_SETTINGS and layer.training and dist.is_initialized()):
        return _forward_of_torch(layer, input)
    if input.dim() < 2 or input.shape[1] != layer.num_features:
        raise ModelError(f"SyncBatchNorm expected {layer.num_features} channels, got the shape {tuple(input.shape)}")
    group: Any = layer.process_group or dist.group.WORLD
    settings = _SETTINGS.get(layer) or list(_SETTINGS.values())[-1]
    _warn_of_small_batch(len(input), settings)
    apply: Any = _Normalize.apply
    output: Tensor = apply(input, layer.weight, layer.bias, layer, group, settings)
    return output


class _Normalize(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Any, bias: Any, layer: Any, group: Any, settings: SyncSettings) -> Tensor:
        values = x.to(torch.promote_types(x.dtype, torch.float32))
        weight = None if weight is None else weight.to(values.dtype)
        bias = None if bias is None else bias.to(values.dtype)
        ctx.layer = layer
        ctx.group = group
        ctx.f = min(settings.f, (group.size() - 1) // 2)
        ctx.share = EXCLUDED_SHARE if settings.is_excluded else 1.0
        rows = _gather_rows(_summarize_batch(values, ctx.share), group)
        ctx.batch_sizes = HostCopy(rows[:, -1])
        ctx.min_local_batch_size = settings.min_local_batch_size
        rows = rows[:, :-1]
        mean, variance, total, is_kept = _combine_statistics(rows, ctx.f, layer, settings)
        _update_running_statistics(layer, mean, variance, total)
        ctx.save_for_backward(x, weight, mean, variance, total, is_kept, rows)
        return _normalize_values(values, weight, bias, mean, variance, layer.eps).to(x.dtype)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, output_grad: Tensor) -> Any:
        x, weight, mean, variance, total, was_kept, statistics = ctx.saved_tensors
        needs_input, needs_weight, needs_bias, *_ = ctx.needs_input_grad
        values = x.to(mean.dtype)
        grad = output_grad.to(mean.dtype)
        eps = ctx.layer.eps
        inverse = (variance + eps).rsqrt()
        centers_locally = _may_center_locally(ctx.batch_sizes, ctx.min_local_batch_size)
        if weight is None:
            weight = torch.ones_like(mean)
        if x.numel():  # in training mode, the kernel centres on this batch; else it does not centre
            input_grad, weight_grad, bias_grad = torch.ops.aten.native_batch_norm_backward(
                grad, values, weight, mean, variance, mean, inverse, centers_locally, eps, [True] * 3
            )
        else:
            input_grad, weight_grad, bias_grad = map(torch.zeros_like, (grad, mean, mean))
        if needs_input and not centers_locally:
            norm = torch.linalg.vector_norm(grad)[None]  # the sums alone may be near 0 by chance
            rows = _gather_rows(torch.cat([ctx.share * bias_grad, ctx.share * weight_grad, norm]), ctx.group)
            is_kept = _select_gradient_rows(rows, was_kept, statistics[:, -1:], ctx.layer, ctx.f)
            sums = (rows[:, :-1] * is_kept).nansum(0).view(2, -1)
            offset, slope = sums * (inverse * weight / total)
            input_grad -= _normalize_values(values, slope, offset, mean, variance, eps)
        weight_grad = weight_grad if needs_weight else None
        bias_grad = bias_grad if needs_bias else None
        return input_grad.to(x.dtype), weight_grad, bias_grad, None, None, None


def _may_center_locally(batch_sizes: HostCopy, min_size: float) -> bool:
    """Return whether most ranks have enough samples. It decides on a collective operation, so all ranks agree."""
    if min_size == math.inf:
        return False
    sizes = batch_sizes.read().tolist()
    large_batches: int = sum(size >= min_size for size in sizes)
    return 2 * large_batches > len(sizes)


def _warn_of_small_batch(size: int, settings: SyncSettings) -> None:
    is_unsafe = 0 < size < settings.min_local_batch_size == MIN_USABLE_BATCH_SIZE
    if is_unsafe and not settings.has_warned and dist.get_rank() == 0:
        settings.has_warned = True
        log.warning(
            "SyncBatchNorm needs %d samples per rank with this aggregator, got %d, so its running statistics may "
            'be wrong: use the aggregator "auto", or larger batches with drop_last=True',
            MIN_USABLE_BATCH_SIZE,
            size,
        )


def _summarize_batch(values: Tensor, share: float) -> Tensor:
    """Return the channels' means and variances, the number of values, the squared tolerated ratio and batch size."""
    channels = values.shape[1]
    count = values.numel() // channels
    if count:
        variance, mean = torch.var_mean(values, [0, *range(2, values.dim())], correction=0)
    else:
        variance = mean = values.new_full((channels,), math.nan)
    ratio = MAX_RATIO if count >= MIN_SAMPLES else MAX_RATIO_OF_FEW_SAMPLES
    numbers = torch.tensor([share * count, ratio**2, len(values)], dtype=values.dtype, device="cpu")
    return torch.cat([mean, variance, numbers.to(values.device, non_blocking=True)])


def _combine_statistics(
    rows: Tensor, f: int, layer: Any, settings: SyncSettings
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the mean, the variance and the number of the kept ranks' samples, and which ranks are kept, (n, 1)."""
    channels = rows.shape[1] // 2 - 1
    means, variances, counts, squared_ratios = rows.split_with_sizes([channels, channels, 1, 1], 1)
    center = means.sort(0).values[(len(rows) - 1) // 2].nan_to_num(0.0, 0.0, 0.0)
    offsets = means - center
    squares = torch.addcmul(variances, offsets, offsets)
    deviations = squares.mean(1, keepdim=True)
    slack = layer.eps
    if f and settings.keeps_rare_samples:
        slack = _DEVIATIONS.setdefault(layer, DeviationHistory()).update_slack(deviations, f, layer.eps)
    is_kept = deviations < squared_ratios * (_find_reference(deviations, f) + slack)
    counts = counts * is_kept
    total = counts.sum()
    shares = counts / total
    shift = (shares * offsets).nansum(0)  # a share of 0 turns Inf into NaN
    variance = torch.addcmul((shares * squares).nansum(0), shift, shift, value=-1).clamp_(min=0)
    return center + shift, variance, total, is_kept


def _select_gradient_rows(rows: Tensor, was_kept: Tensor, squared_ratios: Tensor, layer: nn.Module, f: int) -> Tensor:
    sizes = torch.linalg.vector_norm(rows, dim=1, keepdim=True) / was_kept  # not finite for the other ranks
    reference = _find_reference(sizes, f)
    if layer in _PEAKS:
        reference = torch.maximum(reference, PEAK_DECAY * _PEAKS[layer].to(reference))
    _PEAKS[layer] = reference.nan_to_num(posinf=0.0)
    is_kept: Tensor = sizes < squared_ratios.sqrt() * reference
    return is_kept


def _update_running_statistics(layer: Any, mean: Tensor, variance: Tensor, total: Tensor) -> None:
    if not layer.track_running_stats or layer.running_mean is None:
        return
    layer.num_batches_tracked.add_(1)
    momentum = 1 / layer.num_batches_tracked if layer.momentum is None else layer.momentum
    degrees = total - 1
    rate = momentum * degrees.clamp(0, 1)  # one sample has no variance, and changes nothing
    unbiased = torch.addcdiv(variance, variance, degrees.clamp(min=1))
    for running, value in ((layer.running_mean, mean), (layer.running_var, unbiased)):
        running.lerp_(value.to(running.dtype), rate.to(running.dtype))


def _gather_rows(row: Tensor, group: dist.ProcessGroup) -> Tensor:
    note_collective()  # a failed step would miss this one, also if it takes a Unix socket
    return hide_collectives(all_gather_rows)(row, group)


def _find_reference(sizes: Tensor, f: int) -> Tensor:
    """Return the largest finite size but f. It is Inf if too few sizes are finite to outvote f."""
    return sizes.nan_to_num(-math.inf, -math.inf).sort(0).values[-1 - f].abs()


def _normalize_values(values: Tensor, weight: Any, bias: Any, mean: Tensor, variance: Tensor, eps: float) -> Tensor:
    if not values.numel():
        return values.clone()
    return torch.native_batch_norm(values, weight, bias, mean, variance, False, 0.0, eps)[0]
