"""SyncBatchNorm that leaves out the ranks whose statistics are not finite or lie far away, forwards and backwards.

It withstands accidents. An attacker can stay within the limits, and so influence the gradients of honest ranks.
All decisions are made on the device, so the host does not wait for them.
"""

from __future__ import annotations

import math
from logging import getLogger
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.errors import ModelError
from byzflow_lightning.reducer.collectives import all_gather_rows
from byzflow_lightning.reducer.program_collectives import hide_collectives, note_collective

log = getLogger("byzflow_lightning")
MAX_RATIO = 10.0  # of a rank's deviation to the largest one that f ranks cannot have made
MIN_SAMPLES, MAX_RATIO_OF_FEW_SAMPLES = 4, 1000.0  # the statistics of fewer samples differ widely by chance
PEAK_DECAY = 0.95  # for each backward pass: a hard sample is no fault if recent gradients were as large
_TOLERATED: WeakKeyDictionary[nn.Module, int] = WeakKeyDictionary()  # f of each protected model
_PEAKS: WeakKeyDictionary[nn.Module, Tensor] = WeakKeyDictionary()  # the size of recent gradients of each layer
_forward_of_torch = nn.SyncBatchNorm.forward


def protect_sync_batch_norm(model: nn.Module, f: int) -> None:
    """Replace the forward pass of SyncBatchNorm while a model with one lives. So its copies are protected too."""
    if not any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return
    _TOLERATED[model] = f
    disable: Any = torch.compiler.disable
    nn.SyncBatchNorm.forward = disable(_run_layer)  # type: ignore[method-assign]
    if dist.get_rank() == 0:
        log.warning(
            "SyncBatchNorm withstands broken ranks, but an attacker can influence honest gradients through it: "
            "against attackers, set sync_batchnorm=False"
        )


def _run_layer(layer: Any, input: Tensor) -> Tensor:
    if not (_TOLERATED and layer.training and dist.is_initialized()):
        return _forward_of_torch(layer, input)
    if input.dim() < 2 or input.shape[1] != layer.num_features:
        raise ModelError(f"SyncBatchNorm expected {layer.num_features} channels, got the shape {tuple(input.shape)}")
    group: Any = layer.process_group or dist.group.WORLD
    f = min(max(_TOLERATED.values()), (group.size() - 1) // 2)
    apply: Any = _Normalize.apply
    output: Tensor = apply(input, layer.weight, layer.bias, layer, group, f)
    return output


class _Normalize(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Any, bias: Any, layer: Any, group: Any, f: int) -> Tensor:
        values, channels = _widen(x), x.shape[1]
        count = values.new_full((1,), x.numel() // channels)
        if x.numel():
            variance, mean = torch.var_mean(values, _list_sample_dims(x), correction=0)
        else:
            variance = mean = values.new_zeros(channels)
        rows = _gather_rows(torch.cat([mean, variance, count]), group)
        means, variances, counts = rows.split_with_sizes([channels, channels, 1], 1)
        is_valid = rows.isfinite().all(1) & (counts[:, 0] > 0)
        center = _compute_median(means, is_valid)
        deviations = (variances + (means - center).square() + layer.eps).sum(1).sqrt()
        is_valid = is_valid & deviations.isfinite()
        has_few = _compute_median(counts, is_valid)[0] < MIN_SAMPLES
        ratio = MAX_RATIO + has_few * (MAX_RATIO_OF_FEW_SAMPLES - MAX_RATIO)
        is_kept = is_valid & (deviations <= ratio * _find_reference(deviations, is_valid, f))

        total = _sum_rows(counts, is_kept)
        shares = counts / total
        mean = _sum_rows(shares * means, is_kept)
        variance = _sum_rows(shares * (variances + (means - mean).square()), is_kept)
        _update_running_statistics(layer, mean, variance, total)

        inverse = (variance + layer.eps).rsqrt()
        ctx.save_for_backward(x, weight, mean, inverse, is_kept, total, ratio)
        ctx.layer, ctx.group, ctx.f = layer, group, f
        scale = inverse if weight is None else inverse * weight
        output = (values - _spread(mean, x)).mul_(_spread(scale, x))
        if bias is not None:
            output += _spread(bias, x)
        return output.to(x.dtype)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, output_grad: Tensor) -> Any:
        x, weight, mean, inverse, was_kept, total, ratio = ctx.saved_tensors
        grad, dims = _widen(output_grad), _list_sample_dims(x)
        normalized = (_widen(x) - _spread(mean, x)).mul_(_spread(inverse, x))
        bias_grad, weight_grad = grad.sum(dims), (grad * normalized).sum(dims)
        input_grad = None
        if ctx.needs_input_grad[0]:
            norm = torch.linalg.vector_norm(grad)[None]  # the sums alone may be near 0 by chance
            rows = _gather_rows(torch.cat([bias_grad, weight_grad, norm]), ctx.group)
            is_kept = _select_gradient_rows(rows, was_kept, ratio, ctx.layer, ctx.f)
            mean_grad, slope = (_sum_rows(rows[:, :-1], is_kept) / total).chunk(2)
            scale = inverse if weight is None else inverse * weight
            centered = grad - _spread(mean_grad, x) - normalized.mul_(_spread(slope, x))
            input_grad = centered.mul_(_spread(scale, x)).to(x.dtype)
        _, needs_weight, needs_bias, *_ = ctx.needs_input_grad
        return input_grad, weight_grad if needs_weight else None, bias_grad if needs_bias else None, None, None, None


def _select_gradient_rows(rows: Tensor, was_kept: Tensor, ratio: Tensor, layer: nn.Module, f: int) -> Tensor:
    sizes = torch.linalg.vector_norm(rows, dim=1)
    is_valid = was_kept & sizes.isfinite()
    reference = _find_reference(sizes, is_valid, f)
    if layer in _PEAKS:
        reference = torch.maximum(reference, PEAK_DECAY * _PEAKS[layer].to(reference))
    _PEAKS[layer] = torch.where(reference.isfinite(), reference, 0)
    is_kept: Tensor = is_valid & (sizes <= ratio * reference)
    return is_kept


def _update_running_statistics(layer: Any, mean: Tensor, variance: Tensor, total: Tensor) -> None:
    if not layer.track_running_stats or layer.running_mean is None:
        return
    layer.num_batches_tracked.add_(1)
    momentum = 1 / layer.num_batches_tracked if layer.momentum is None else layer.momentum
    unbiased = variance * total / (total - 1)
    for running, value in ((layer.running_mean, mean), (layer.running_var, unbiased)):
        running.copy_(torch.where(total > 1, running + momentum * (value - running), running))


def _gather_rows(row: Tensor, group: dist.ProcessGroup) -> Tensor:
    note_collective()  # a failed step would miss this one, also if it takes a Unix socket
    return hide_collectives(all_gather_rows)(row, group)


def _compute_median(rows: Tensor, is_valid: Tensor) -> Tensor:
    ordered = torch.where(is_valid[:, None], rows, math.inf).sort(0).values
    middle = ((is_valid.sum() - 1) // 2).clamp(min=0)
    return ordered.index_select(0, middle[None])[0]


def _find_reference(sizes: Tensor, is_valid: Tensor, f: int) -> Tensor:
    """Return the largest valid size but f. It is Inf if too few ranks are valid to outvote f."""
    ordered = torch.where(is_valid, sizes, -math.inf).sort(descending=True).values
    return torch.where(is_valid.sum() > f, ordered[f], math.inf)


def _sum_rows(rows: Tensor, is_kept: Tensor) -> Tensor:
    return torch.where(is_kept[:, None], rows, 0).sum(0)


def _widen(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _list_sample_dims(x: Tensor) -> list[int]:
    return [0, *range(2, x.dim())]


def _spread(by_channel: Tensor, x: Tensor) -> Tensor:
    return by_channel.view(-1, *[1] * (x.dim() - 2))
