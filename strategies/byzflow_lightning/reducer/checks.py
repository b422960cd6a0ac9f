"""Checks that reject unsupported models and optimizers before training starts."""

import zlib
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from byzflow import Aggregation, Operator
from byzflow.aggregation.rules.rank_checks import WHOLE_GRADIENTS, check_fsdp_aggregator
from byzflow.common import torch_internals
from byzflow.engine.passes.with_triton import cuda
from byzflow.errors import ByzflowError, NeedsWholeRows, NotEnoughSenders, SpecError
from byzflow_lightning.reducer.exchange.collectives import Aggregate, Trust, aggregate_gathered, aggregate_sharded
from byzflow_lightning.reducer.gathers import all_gather_rows


def check_choice(name: str, value: Any, *choices: str) -> None:
    if value is not None and value not in choices:
        raise SpecError(f"{name} must be {', '.join(map(repr, choices))} or None, got {value!r}")


def check_positive_int(name: str, value: Any) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise SpecError(f"{name} must be an int >= 1, got {value!r}")


def check_exchangeable(exchangeable: object) -> None:
    if exchangeable is not None and not isinstance(exchangeable, bool):
        raise SpecError(f"exchangeable must be True, False or None, got {exchangeable!r}")


def check_stall_timeout(seconds: Any) -> None:
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if seconds is not None and not (is_number and 0 < seconds < float("inf")):
        raise SpecError(f"stall_timeout must be a number of seconds > 0, or None to wait, got {seconds!r}")


def check_reducer_options(aggregate_in: Any, buffers: Any, trust: Any, compare_every: Any) -> None:
    check_choice("aggregate_in", aggregate_in, "backward", "reduce")
    check_choice("buffers", buffers, "select", "median")
    if trust not in ("shard", "gather"):
        raise SpecError(f"trust must be 'shard' or 'gather', got {trust!r}")
    is_interval = type(compare_every) is int and compare_every >= 1
    if compare_every is not None and not is_interval:
        raise SpecError(f"compare_every must be an int >= 1 or None, got {compare_every!r}")


def check_fsdp_options(aggregator: Operator, aggregate_in: str | None, trust: Trust) -> None:
    if aggregate_in == "reduce":
        raise SpecError("FSDP aggregates in the backward pass: remove aggregate_in='reduce'")
    if trust == "gather":
        raise SpecError("trust='gather' needs whole gradients on each rank, and FSDP keeps shards: remove trust")
    check_fsdp_aggregator(aggregator)


def check_model(model: DistributedDataParallel) -> None:
    """Raise SpecError if gradients would bypass the aggregator, or are not dense real vectors."""
    if getattr(model, "mixed_precision", None) is not None:
        raise SpecError("DDP's own mixed_precision bypasses the aggregator: use precision='bf16-mixed' instead")
    if torch_internals.delays_all_reduce(model):
        raise SpecError("DDP's delay_all_reduce_named_params bypasses the aggregator: remove it")
    if torch_internals.uses_python_reducer(model):
        raise SpecError("DDP's python_reducer bypasses the aggregator: use the default of _dynamo.config.optimize_ddp")
    if getattr(model, "skip_all_reduce_unused_params", False):
        raise SpecError("DDP's skip_all_reduce_unused_params lets ranks skip messages: remove it")
    if hasattr(model, "buffer_hook"):
        raise SpecError("the reducer agrees on the buffers itself: remove DDP's buffer hook")
    for name, parameter in model.module.named_parameters():
        if torch_internals.is_split_over_ranks(parameter):
            raise SpecError(f"{name} is split over ranks, as by tensor parallelism: use DDP alone, or FSDP alone")
        if torch_internals.has_optimizer_in_backward(parameter):
            raise SpecError(f"{name} has an optimizer within the backward pass: step after backward() instead")
        if parameter.requires_grad and name in model.parameters_to_ignore:
            raise SpecError(f"{name} is ignored by DDP: its replicas differ, so there is nothing to aggregate")
    check_layers(model.module)


def check_all_parameters_reduced(model: nn.Module, reduced: Iterable[torch.Tensor]) -> None:
    ids = set(map(id, reduced))
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and id(parameter) not in ids:
            hint = "wrap the whole model, or set requires_grad=False"
            raise SpecError(f"{name} is outside of DDP and FSDP, so each rank would train its own copy: {hint}")


def check_layers(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
            raise SpecError(f"{name} gives sparse gradients, which cannot be aggregated: set sparse=False")
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not parameter.dtype.is_floating_point:
            raise SpecError(f"{name} is {parameter.dtype}: only real floating-point gradients can be aggregated")


def check_optimizers(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Raise SpecError for optimizers that decide by one rank's loss or communicate themselves."""
    for optimizer in optimizers:
        class_names = [base.__name__ for base in type(optimizer).__mro__]
        if "LBFGS" in class_names:
            raise SpecError("LBFGS decides by each rank's own loss, so replicas diverge: use a first-order optimizer")
        if "ZeroRedundancyOptimizer" in class_names or "PostLocalSGDOptimizer" in class_names:
            raise SpecError(f"{class_names[0]} communicates itself: use the plain optimizer")


def agree_on_kernels(group: dist.ProcessGroup, device: torch.device) -> None:
    """Let torch do the work on all ranks, unless all have the same kernels. Every rank must call this.

    Triton and torch round differently, which would part the replicas of ranks that each aggregate everything.
    """
    if device.type not in cuda.DEVICE_TYPES:
        return
    own = torch.tensor([zlib.crc32(cuda.name_kernels(device).encode())], device=device)
    if not bool((all_gather_rows(own, group) == own).all()):
        cuda.status.failure = cuda.status.failure or "the ranks have different kernels"


def run_trial(
    aggregator: Operator,
    aggregate: Aggregate,
    trust: Trust,
    by_layer: bool,
    group: dist.ProcessGroup,
    device: torch.device,
) -> Aggregation:
    """Reduce dummy gradients, so that errors of the first step are raised here, on all ranks."""
    n = group.size()
    try:
        aggregator.check(n)
    except NotEnoughSenders as error:
        reason = f"{error.why}: each rank is one; start at least {error.needed} processes"
        if n == 1:
            reason += "; RobustDDP(allow_single_device=True) trains without protection"
        if n <= 2 < error.needed:
            reason += '; on two ranks, "auto" with f=1 and without exchangeable=True protects from accidents'
        raise NotEnoughSenders(error.operator, error.needed, error.given, reason) from None
    row = torch.linspace(1, 2, 8 * n, device=device) * (group.rank() + 1)
    reduce_rows = aggregate_sharded if trust == "shard" else aggregate_gathered
    sizes = [len(row)] if by_layer else len(row)
    try:
        result = reduce_rows(aggregate, row, row.clone(), sizes, group)
    except NeedsWholeRows:
        raise SpecError(WHOLE_GRADIENTS.format(aggregator)) from None
    except ByzflowError as error:
        raise SpecError(f"{aggregator} cannot reduce gradients: {error}") from None
    if trust == "gather":
        agree_on_kernels(group, device)  # the trial has shown whether they compile
    return result
