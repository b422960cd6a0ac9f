"""The gradient of some parameters as one flat vector, which is aggregated when the backward pass has ended."""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import is_
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.optim import Optimizer

from byzflow import Aggregation, Operator
from byzflow.errors import RowsError, SpecError
from byzflow_lightning.reducer.collectives import Trust, from_all, gathered, held, padded, sharded
from byzflow_lightning.reducer.step_audit import StepAudit


def trained(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters that an optimizer steps."""
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]


class Slot:
    """Buffers for one gradient, and the aggregator's state, kept from step to step.

    An aggregate is *pending* until its step is over. If another backward pass adds to it, each rank first gets its own
    gradient back. So the aggregator sees each rank's whole sum, and its state advances once in a step.

    `aggregate(rows, extras, absent)` returns the aggregate of one row per rank. With `by_layer`, it gets the parameters
    one by one. `on_step(audit)` is called when a step is over.
    """

    def __init__(
        self,
        aggregator: Operator,
        aggregate: Callable[..., Aggregation],
        on_step: Callable[[StepAudit], None],
        trust: Trust,
        by_layer: bool,
        group: dist.ProcessGroup,
    ) -> None:
        self.group, self._aggregate, self._on_step, self._by_layer = group, aggregate, on_step, by_layer
        self.vectors = aggregator.vector_names  # entries of the state that are sharded like the gradient
        self.sharded = trust == "shard"
        self.state: Mapping[str, Any] = {}
        self.parameters: list[Tensor] = []
        self.leaves: list[int] = []
        self.row = self.room = torch.empty(0)  # this rank's gradient, and the aggregate
        self.pending: StepAudit | None = None
        self.unwanted = False  # whether the program has reduced other gradients, and not the pending one
        self.scale = 1.0
        self._next_state: Mapping[str, Any] = {}
        self._had_gradient: list[bool] = []
        self._written: list[bool] = []  # which parameters have a gradient in the pending aggregate
        self._has_new_gradient = self._accumulates = self._holds_inf = False
        self._hooks: list[tuple[Any, Any]] = []

    def hold(self, parameters: list[Tensor]) -> None:
        """Hold the gradients of these parameters. If they are others than before, the aggregator's state is cleared."""
        if len(parameters) == len(self.parameters) and all(map(is_, parameters, self.parameters)):
            return
        self.end_step()
        self.parameters, self.leaves, self.state = parameters, [p.numel() for p in parameters], {}
        kinds = {p.dtype for p in parameters} or {torch.float32}
        wide = torch.float64 if torch.float64 in kinds else torch.float32
        dtype = kinds.pop() if len(kinds) == 1 else wide
        device = parameters[0].device if parameters else None
        self.row = torch.zeros(padded(self.d, self.group.size()), dtype=dtype, device=device)
        self.room = torch.empty_like(self.row)  # kept, because new memory is slow
        self._has_new_gradient = True
        for _, handle in self._hooks:
            handle.remove()
        hook = partial(_before_accumulation, weakref.ref(self))
        with torch.enable_grad():  # a hook of the tensor would run in `torch.autograd.grad` too
            nodes = [get_gradient_edge(p).node for p in parameters if p.requires_grad]
        self._hooks = [(node, node.register_prehook(hook)) for node in nodes]

    @property
    def d(self) -> int:
        """Number of coordinates of the gradient."""
        return sum(self.leaves)

    def aggregate(self, sound: bool, scale: float, always: bool = False) -> StepAudit | None:
        """Replace the gradients by the aggregate, which is then pending. Every rank must call this.

        Returns None, and does nothing, if no rank has a new gradient; unless `always` is set. If no rank has a usable
        gradient, the gradients become Inf.
        """
        start, n = time.perf_counter(), self.group.size()
        has_gradient = [p.grad is not None for p in self.parameters]
        flags = [always or self._has_new_gradient, self._accumulates, *(sound and has for has in has_gradient)]
        table = from_all(torch.tensor(flags, dtype=torch.uint8).to(self.row.device), self.group).cpu().bool()
        self._has_new_gradient = self._accumulates = False
        if not table[:, 0].any():
            return None
        if 2 * int(table[:, 1].sum()) <= n:
            self.end_step()
        present = table[:, 2:]  # (n, parameters)
        absent = frozenset((~present.any(1)).nonzero().flatten().tolist())
        self.scale, self.unwanted, self._had_gradient = scale, False, has_gradient
        self._fill(absent=self.group.rank() in absent)
        aggregate = partial(self._aggregate, extras=self.state, absent=absent)
        exchange = sharded if self.sharded else gathered
        try:
            if len(absent) == n:
                raise RowsError("no rank has a gradient")
            result = exchange(aggregate, self.row, self.room, self.leaves if self._by_layer else self.d, self.group)
        except RowsError:
            self.pending, self._next_state = StepAudit.of_none(n), self.state
            self.write_inf()
            return self.pending
        self._next_state, self._holds_inf = result.state, False
        if scale != 1.0:
            self.room *= scale
        self._write(present.any(0).tolist())
        self.pending = StepAudit.of(result, time.perf_counter() - start)
        return self.pending

    def write_inf(self) -> None:
        """Set the gradients to Inf, by which a GradScaler skips the step."""
        self.room.fill_(torch.inf)
        self._holds_inf = any(p.grad is not None for p in self.parameters)
        self._write([p.grad is not None for p in self.parameters])

    def is_agreed(self, sound: bool) -> bool:
        """Return whether all ranks are sound, and still have the same gradients. Every rank must call this."""
        sums = [p.grad.sum(dtype=torch.float32) for p in self.parameters if p.grad is not None]
        checksum = float(torch.stack(sums).cpu().double().sum()) if sums else 0.0
        changed = self._has_new_gradient or not sound or math.isfinite(checksum) == self._holds_inf
        status = torch.tensor([checksum if math.isfinite(checksum) else 0.0, changed], dtype=torch.float64)
        table = from_all(status.view(torch.int64).to(self.row.device), self.group)
        return bool((table[:, 0] == table[0, 0]).all() and not table[:, 1].any())

    def end_step(self) -> None:
        """Count the pending aggregate, and keep the aggregator's state after it. An unwanted one is forgotten."""
        if self.pending is not None and not self.unwanted:
            self.state = self._next_state
            self._on_step(self.pending)
        self.pending, self._next_state, self._written = None, {}, []

    def undo(self) -> None:
        """Forget the pending aggregate. This rank gets its own gradient back, unless the program has changed it."""
        self._restore()
        self.unwanted = True
        self.end_step()

    def _places(self, flat: Tensor) -> list[Tensor]:
        parts = flat[: self.d].split_with_sizes(self.leaves)
        return [part.view(p.shape) for p, part in zip(self.parameters, parts, strict=True)]

    def _fill(self, absent: bool) -> None:
        """Copy the gradients into the row, with 0 for missing ones. If this rank is absent, fill the row with NaN."""
        if absent:
            self.row.fill_(torch.nan)
            return
        for p, place in zip(self.parameters, self._places(self.row), strict=True):
            if p.grad is None:
                place.zero_()
            else:
                place.copy_(p.grad.detach())
        if self.scale != 1.0:
            self.row /= self.scale

    def _write(self, wanted: Sequence[bool]) -> None:
        """Copy the aggregate into the gradients of the wanted parameters, which have one on at least one rank."""
        for p, place, want in zip(self.parameters, self._places(self.room), wanted, strict=True):
            if want and p.grad is None:
                p.grad = place.to(p.dtype, copy=True)
            elif want and p.grad is not None:
                p.grad.detach().copy_(place)
        self._written = [p.grad is not None for p in self.parameters]

    def _restore(self) -> bool:
        """Give this rank its own gradient back if the gradients are still the aggregate, and return whether so."""
        written, self._written = self._written, []
        if written != [p.grad is not None for p in self.parameters]:
            return False
        # By value: DDP may move a gradient to another tensor, and a change through `.data` leaves no version.
        pairs = zip(self.parameters, self._places(self.room), strict=True)
        if not all(p.grad is None or torch.equal(p.grad, place.to(p.grad.dtype)) for p, place in pairs):
            return False
        if not self.room[: self.d].any():  # the same as after `zero_grad`
            return False
        for p, place, had in zip(self.parameters, self._places(self.row), self._had_gradient, strict=True):
            if had and p.grad is not None:
                p.grad.detach().copy_(place if self.scale == 1.0 else place * self.scale)
            else:
                p.grad = None
        return True

    def save(self) -> dict[str, Any]:
        """Return the aggregator's state on the CPU. Every rank must call this.

        Sharded entries are complete on rank 0 only.
        """
        state = self.state if self.pending is None or self.unwanted else self._next_state
        return {name: self._whole(value) if name in self.vectors else value for name, value in state.items()}

    def load(self, state: Mapping[str, Any]) -> None:
        """Load a state that `save` returned on rank 0.

        Raises SpecError if it does not fit the gradient or the number of ranks.
        """
        self.state = {k: self._part(k, value) if k in self.vectors else value for k, value in state.items()}

    def _whole(self, value: Any) -> Any:
        if isinstance(value, list):  # one vector per rank
            return [self._whole(each) for each in value]
        if value is None or not self.sharded:
            return None if value is None else value.cpu()
        n = self.group.size()
        mine = value.new_zeros(self.row.numel() // n)
        mine[: value.numel()] = value
        parts = [torch.empty_like(mine) for _ in range(n)] if self.group.rank() == 0 else None
        dist.gather(mine, parts, dist.get_global_rank(self.group, 0), self.group)
        return value.cpu() if parts is None else torch.cat(parts)[: self.d].cpu()

    def _part(self, name: str, value: Any) -> Any:
        n, rank = self.group.size(), self.group.rank()
        if isinstance(value, list):
            if len(value) != n:
                raise SpecError(f"the checkpoint has {name} of {len(value)} ranks, and now there are {n}")
            return [self._part(name, each) for each in value]
        if value is None:
            return None
        if value.numel() != self.d:
            raise SpecError(f"the checkpoint's {name} has {value.numel()} coordinates, the gradient {self.d}")
        if self.sharded:
            start = rank * (self.row.numel() // n)
            value = value[start : start + held(self.d, n, rank)]
        return value.to(self.row.device, copy=True)


def _before_accumulation(reference: weakref.ref[Slot], _: Any) -> None:
    """Note that a slot gets a new gradient. Autograd calls this before it adds to the gradient of a parameter."""
    slot = reference()
    if slot is not None and not slot._has_new_gradient:
        slot._has_new_gradient, slot._accumulates = True, slot._restore()
