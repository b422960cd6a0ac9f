"""A model that DistributedDataParallel replicates, with a robust reduction instead of the mean."""

import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.common import torch_internals
from byzflow.errors import SpecError
from byzflow_lightning.internals import unwrap_fabric_module
from byzflow_lightning.reducer.buffers.agreement import BufferAgreement, BufferRule
from byzflow_lightning.reducer.exchange.overlap import Overlap, make_future
from byzflow_lightning.reducer.exchange.reduction import OwnGradients, RankStatus, Reduction
from byzflow_lightning.reducer.messages import exchange_messages
from byzflow_lightning.reducer.program_collectives import hide_collectives

ReduceBucket = Callable[[Any], torch.futures.Future[Tensor]]
BUFFER_SWITCHES = ("forward_sync_buffers", "broadcast_buffers")
"""DDP's attribute for the broadcast of rank 0's buffers before a forward pass: its present name, and the former one."""


def stop_buffer_broadcast(ddp: Any) -> bool:
    """Keep DDP from sending the buffers of rank 0, and return whether it did so. Raises SpecError if that fails."""
    name = next((name for name in BUFFER_SWITCHES if hasattr(ddp, name)), None)
    was_on = name is not None and bool(getattr(ddp, name))
    if name is not None:
        with suppress(AttributeError):  # a property that cannot be set
            setattr(ddp, name, False)
    # After a pass without communication, DDP would answer False whatever the switch is.
    was_due, ddp.require_forward_param_sync = ddp.require_forward_param_sync, True
    is_on = name is None or getattr(ddp, name) or ddp.will_sync_module_buffers()
    ddp.require_forward_param_sync = was_due
    if is_on and next(ddp.buffers(), None) is not None:
        raise SpecError(
            f"DDP of torch {torch.__version__} would send the buffers of rank 0 to all ranks, and "
            f"{' or '.join(BUFFER_SWITCHES)} does not switch that off: upgrade byzflow, or use an older torch"
        )
    return was_on


def find_ddp_modules(model: nn.Module) -> list[tuple[DistributedDataParallel, nn.Module]]:
    """Return each DDP with its module, also within wrappers of `torch.compile` or Fabric, or made by `replicate`."""
    pairs = []
    for module in unwrap_fabric_module(model).modules():
        if isinstance(module, DistributedDataParallel):
            pairs.append((module, module.module))
        elif (ddp := torch_internals.find_composable_ddp(module)) is not None:
            pairs.append((ddp, module))
    return pairs


def view_gradients(bucket: Any) -> dict[Tensor, Tensor]:
    """DDP stores each gradient with its parameter's strides, such as channels last, which `gradients` ignores."""
    views = {}
    for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
        strides = torch.empty_like(parameter, device="meta").stride()
        views[parameter] = gradient.as_strided(parameter.shape, strides)
    return views


class Replica:
    """The parameters and buffers of one DistributedDataParallel, and its communication hook.

    With an `overlap`, the hook aggregates. Without one, it leaves each rank its own gradient for the reducer, which
    aggregates before `backward` returns. `on_backward(replica, is_last)` is called before each bucket is sent.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        module: nn.Module,
        f: int,
        overlap: Overlap | None,
        own: RankStatus,
        on_backward: Callable[[Replica, bool], None],
        note_gradients: Callable[[OwnGradients], None],
        buffer_rule: BufferRule = None,
    ) -> None:
        """Replace DDP's reduction of gradients and its broadcast of buffers. Every rank must call this."""
        self.hook: ReduceBucket = self._reduce_bucket  # `AttackedDDP` wraps it
        replica = weakref.proxy(self)  # no garbage collector looks into DDP's hook, so a cycle there would never end
        try:  # without annotations: torch reads them, and not as strings
            ddp.register_comm_hook(None, lambda _, bucket: replica.hook(bucket))
        except RuntimeError:
            hint = "attach one reducer once, and register no other hook"
            raise SpecError(f"the model has a communication hook already: {hint}") from None
        vars(ddp)["byzflow_replica"] = self  # the program may drop the reducer
        self.ddp = weakref.ref(ddp)
        self.group, self.overlap = ddp.process_group, overlap
        self.parameters: list[Tensor] = list(ddp.parameters())
        self.checks: list[Any] = []  # `ReplicaCheck`s, which the reducer runs
        self.replay: Any = None  # a `ReplayCheck`, likewise
        self.hook_watch: Any = None  # a `HookWatch`, likewise
        self._names = {id(p): name for name, p in module.named_parameters()}
        self._note_gradients = note_gradients
        self._unfinalized: list[Any] = []  # the buckets of this pass, if the program calls `finalize_backward`
        self.ids = set(map(id, self.parameters))
        self.frozen = [p for p in self.parameters if not p.requires_grad]  # DDP reduces all others
        self._mark_unusable, self._on_backward = own.mark_unusable, on_backward
        broadcasts = stop_buffer_broadcast(ddp) and ddp.module is module
        shared = broadcasts or (ddp.module is not module and f > 0)
        # DDP has copied the buffers of rank 0 by position, so a rank with another order must take them by name.
        names = [name for name, _ in module.named_buffers() if name not in ddp.parameters_to_ignore]
        first_names = exchange_messages(names, list[str], f, self.group, self.parameters[0].device)[0] or names
        is_swapped = shared and names != first_names
        self.buffers = BufferAgreement(module, f, self.group, shared, ddp.parameters_to_ignore, buffer_rule, is_swapped)
        self._buffers_due = False
        self._has_initial_buffers = False
        self.buffers.is_broadcast = broadcasts and next(module.buffers(), None) is not None
        if self.buffers.is_broadcast:
            sync_buffers = torch_internals.disable_compiler(lambda model, _: self._sync_buffers_before_forward(model))
            ddp.register_forward_pre_hook(sync_buffers)

    def __reduce__(self) -> tuple[Any, ...]:
        """Become None in a copy or a pickle of the DDP, which has no communication hook either."""
        return type(None), ()

    def list_trained_parameters(self) -> list[Tensor]:
        """Return the parameters that are trained now, or were so before."""
        self.frozen = [p for p in self.frozen if not p.requires_grad]
        frozen = set(map(id, self.frozen))
        return [p for p in self.parameters if id(p) not in frozen]

    def list_reductions(self, aggregator: object) -> list[Reduction]:
        if self.overlap is None:
            return []
        return [Reduction(self.overlap.audit, self.group, self.overlap, self.parameters, self.overlap.audit.skipped)]

    def copy_aggregate_to_buckets(self) -> None:
        """Prepare for the program's `finalize_backward`, which copies the buckets over the gradients."""
        ddp = self.ddp()
        for bucket in self._unfinalized:
            for parameter, view in view_gradients(bucket).items():
                if parameter.grad is not None and parameter.grad.data_ptr() != view.data_ptr():
                    view.copy_(parameter.grad.detach())
                    if ddp is not None and ddp.gradient_as_bucket_view:  # only other ranks have used it
                        parameter.grad = view

    def _iter_own_gradients(self, bucket: Any) -> OwnGradients:
        for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
            yield self._names.get(id(parameter), ""), gradient, parameter

    def _sync_buffers_before_forward(self, ddp: DistributedDataParallel) -> None:
        """Write the agreed buffers when DDP would broadcast. An evaluation sends nothing, as one rank may run it."""
        if ddp is not self.ddp() or not self.buffers.shared:
            return
        may_send = ddp.require_forward_param_sync or ddp.require_backward_grad_sync
        needs_initial_buffers = may_send and not self._has_initial_buffers
        if torch.is_grad_enabled() and (self._buffers_due or needs_initial_buffers):
            self._has_initial_buffers = True
            self.buffers.agree_on_values()
            if ddp.require_forward_param_sync:
                self.buffers.write_agreed_values()
        elif ddp.require_forward_param_sync:
            self.buffers.write_unchanged_buffers()
        if torch.is_grad_enabled():
            self._buffers_due = ddp.require_backward_grad_sync

    @hide_collectives
    def _reduce_bucket(self, bucket: Any) -> torch.futures.Future[Tensor]:
        ddp = self.ddp()
        if bucket.index() == 0:
            self._unfinalized = []
            if ddp is not None and torch_internals.is_within_join(ddp):
                hint = "give all ranks as many batches, and set has_usable_gradient = False for a repeated one"
                raise SpecError(f"robust reduction does not work within DDP's join(): {hint}")
            if any(p.requires_grad for p in self.frozen):  # DDP's buckets lack them
                self.overlap = None
        self._on_backward(self, bucket.is_last())
        buffer = bucket.buffer()
        if bucket.is_last():
            self.buffers.start_copy()
        if self.overlap is not None:
            self._mark_unusable(buffer)
            self._note_gradients(self._iter_own_gradients(bucket))
            return self.overlap.send_bucket(bucket)
        if getattr(ddp, "require_manual_backward_finalization", False):  # torch has it since 2.16
            self._unfinalized.append(bucket)
        future = make_future(buffer.device)
        future.set_result(buffer)
        return future
