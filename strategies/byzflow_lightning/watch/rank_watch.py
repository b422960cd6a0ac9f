"""Find the rank that computes wrong, and leave the training as it is."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from functools import partial
from logging import getLogger
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.aggregation.participation import Repeats
from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning.reducer.collectives import from_all
from byzflow_lightning.reducer.fsdp import mesh_of, wrapped
from byzflow_lightning.reducer.replica import wrapped_by_fabric
from byzflow_lightning.watch.outliers import Comparison

if TYPE_CHECKING:
    from byzflow_lightning.packages import Callback
else:
    try:
        from byzflow_lightning.packages import Callback
    except ModuleNotFoundError:  # plain PyTorch needs no Lightning
        Callback = object

log = getLogger("byzflow_lightning")
PLACES = 256  # coordinates of each parameter that are compared
SMALL = 1 << 16  # elements of a parameter whose gradient is looked at in each step
NAME = 64  # bytes of a machine's name


class RankWatch(Callback):
    """Name the rank whose gradients do not fit, such as that of a GPU that computes wrong.

        Trainer(strategy="ddp", devices=8, callbacks=[RankWatch()])     # or "fsdp", or ModelParallelStrategy
        Fabric(strategy="ddp", devices=8, callbacks=[RankWatch()])
        watch = RankWatch(); watch.attach(model)                        # in a loop of your own; then watch.suspects()

    Gradients stay as they are, to the last bit. Each rank looks at its own gradient before it is reduced. In every
    `every`-th backward pass the ranks exchange some coordinates. A warning names a suspect with its machine.

    It needs three ranks or more, and shuffled data. It does not find a rank that lies, nor noise that is shorter than
    the gradient itself.

    Parameters
    ----------
    every : backward passes from one comparison to the next, >= 1.
    """

    def __init__(self, every: int = 10) -> None:
        super().__init__()
        if not isinstance(every, int) or isinstance(every, bool) or every < 1:
            raise SpecError(f"every must be an int >= 1, got {every!r}")
        self.every = every
        self._comparison: Comparison | None = None
        self._hooks: list[Any] = []

    def attach(self, model: nn.Module, group: dist.ProcessGroup | None = None) -> None:
        """Watch the gradients of a model, after DDP or FSDP has wrapped it. Every rank must call this.

        `group` has the ranks that train copies of the whole model; all ranks unless said.
        """
        self.detach()
        if not dist.is_initialized():
            hint = "start more, as with Trainer(strategy='ddp', devices=4), or call init_process_group before"
            raise ByzflowError(f"RankWatch compares 3 ranks or more, and this is one process: {hint}")
        everyone: Any = dist.group.WORLD
        self._group: Any = everyone if group is None else group
        n = int(self._group.size())
        if n < 3:
            raise SpecError(f"RankWatch needs 3 ranks or more, got {n}: of two, nobody knows which one is wrong")
        self._comparison, self._repeats = Comparison(n), Repeats()
        self._device = next(model.parameters()).device
        self._leaves: list[Tensor] = []
        self._elements: list[int] = []  # of each leaf; the older FSDP shows it as a whole in the backward pass alone
        self._passes = 0
        self._gathered: tuple[Tensor, list[int]] | None = None
        self._begin([])
        self._hook(model)
        mine = torch.frombuffer(bytearray(name_of(self._device)), dtype=torch.uint8).to(self._device)
        self._names = [bytes(each).decode(errors="replace").strip() for each in from_all(mine, self._group).tolist()]

    def detach(self) -> None:
        """Watch no more."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def suspects(self) -> dict[int, str]:
        """Return the ranks whose gradients do not fit, each with the reason. It is the same on every rank."""
        if self._comparison is None:
            return {}
        self._compare()
        return dict(self._comparison.suspects)

    def on_after_setup(self, fabric: Any, module: Any) -> None:
        """Attach to a model that Fabric has set up, beside the earlier ones."""
        model = wrapped_by_fabric(module)
        if self._hooks:
            self._hook(model)
        else:
            self.attach(model)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Attach to the model that the Trainer's strategy has wrapped."""
        if getattr(
            trainer.strategy, "completes_gradients", False
        ):  # in more backward passes on one rank than on others
            raise SpecError("RobustDDP names broken ranks itself: leave RankWatch out, or use it instead")
        self.attach(trainer.strategy.model)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """Watch no more. Tell if nobody was named: silence would hide a training that was too short."""
        self.detach()
        if self._comparison is None or self.suspects() or dist.get_rank(self._group):
            return
        count, needed = -(-self._passes // self.every), self._comparison.needed
        remedy = "train longer" + (", or take RankWatch(every=1)" if self.every > 1 else "")
        short = f", but most faults take {needed}: {remedy}" if count < needed else ""
        log.warning("RankWatch: no rank stood out in %d comparisons%s", count, short)

    # Each backward pass

    def _hook(self, model: nn.Module) -> None:
        """Look at each gradient that this rank computes, before DDP or FSDP gets it."""
        if sharded := wrapped(model, "FSDPModule"):
            mesh_of(model)
            for module in sharded:
                self._hooks.append(module.register_forward_pre_hook(self._whole))
        elif sharded := wrapped(model, "FullyShardedDataParallel"):
            self._watch([module._handle.flat_param for module in sharded if module._handle is not None])
        else:
            known = set(map(id, self._leaves))
            self._watch(p for p in model.parameters() if id(p) not in known)

    def _whole(self, module: nn.Module, _: Any) -> None:
        """Watch the whole parameters that FSDP2 has just made, for good, from the shards of all ranks."""
        known = set(map(id, self._leaves))
        self._watch(p for p in module.parameters() if not hasattr(p, "device_mesh") and id(p) not in known)

    def _watch(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            if parameter.requires_grad:
                hook: Any = parameter.register_hook  # torch does not annotate it
                self._hooks.append(hook(partial(self._seen, len(self._leaves))))
                self._leaves.append(parameter)
                self._elements.append(parameter.numel())

    def _begin(self, lengths: list[Tensor]) -> None:
        """Begin a backward pass, after passes with these lengths of a small gradient.

        It is that of the first small parameter, which a fault anywhere in the backward pass has reached.
        """
        self._small = next((k for k, elements in enumerate(self._elements) if elements <= SMALL), 0)
        self._lengths, self._length, self._running = lengths, torch.zeros((), device=self._device), False
        self._parts: dict[int, Tensor] = {}

    def _seen(self, k: int, gradient: Tensor) -> None:
        """Remember some of a gradient. Autograd calls this before the gradient is accumulated or reduced."""
        if not self._running:
            self._running = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end)
        if gradient.is_sparse:
            return
        self._elements[k] = gradient.numel()
        if k == self._small:
            self._length = torch.linalg.vector_norm(gradient, dtype=torch.float32)
        if self._passes % self.every == 0:
            self._parts[k] = some(gradient, self._passes).to(self._device, torch.float32)

    def _end(self) -> None:
        """End a backward pass, and exchange the remembered gradients."""
        lengths = [*self._lengths, self._length]
        self._compare()  # what was exchanged before: a GPU has it by now
        if self._passes % self.every == 0:
            sizes = [min(elements, PLACES) for elements in self._elements]
            parts = [self._parts.get(k, self._length.new_zeros(size)) for k, size in enumerate(sizes)]
            self._gathered = from_all(torch.cat([torch.stack(lengths), *parts]), self._group), sizes
            lengths = []
        self._passes += 1
        self._begin(lengths)

    def _compare(self) -> None:
        """Compare the gradients that were exchanged last."""
        if self._gathered is None or self._comparison is None:
            return
        (rows, sizes), self._gathered = self._gathered, None
        rows = rows.cpu()
        steps = rows.shape[1] - sum(sizes)
        self._comparison.add_steps(rows[:, :steps].T)
        self._comparison.add(rows[:, steps:], sizes)
        for rank, reason in self._comparison.suspects.items():
            if dist.get_rank(self._group) == 0 and self._repeats.due(rank):
                log.warning("rank %d (%s): %s", rank, self._names[rank], reason)


def some(gradient: Tensor, number: int) -> Tensor:
    """Return PLACES coordinates of a gradient, the same on all ranks and others for another number."""
    stride = max(1, gradient.numel() // PLACES)
    return gradient.detach().reshape(-1)[number * 7919 % stride :: stride][:PLACES]


def name_of(device: torch.device) -> bytes:
    """Return this machine's name with a device, in NAME bytes."""
    return f"{socket.gethostname()} {device}".encode()[:NAME].ljust(NAME)
