"""Find the rank that computes wrong gradients, and leave the training unchanged."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from functools import partial
from logging import getLogger
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.aggregation.participation import LogBackoff
from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning.reducer.checks import check_positive_int
from byzflow_lightning.reducer.collectives import all_gather_rows
from byzflow_lightning.reducer.fsdp import find_fsdp_modules, get_device_mesh
from byzflow_lightning.reducer.replica import unwrap_fabric_module
from byzflow_lightning.watch.outliers import Comparison

if TYPE_CHECKING:
    from byzflow_lightning.packages import Callback
else:
    try:
        from byzflow_lightning.packages import Callback
    except ModuleNotFoundError:  # plain PyTorch needs no Lightning
        Callback = object

log = getLogger("byzflow_lightning")
SAMPLE_SIZE = 256  # coordinates of each parameter that are compared
MAX_SMALL_ELEMENTS = 1 << 16  # of the parameter whose gradient is measured in each step
DEVICE_NAME_BYTES = 64


class RankWatch(Callback):
    """Name the rank whose gradients are outliers, such as that of a faulty GPU.

        Trainer(strategy="ddp", devices=8, callbacks=[RankWatch()])     # or "fsdp", or ModelParallelStrategy
        Fabric(strategy="ddp", devices=8, callbacks=[RankWatch()])
        watch = RankWatch(); watch.attach(model)                        # in a loop of your own; then watch.suspects()

    Gradients stay as they are, to the last bit. Each rank looks at its own gradient before it is reduced. In every
    `every`-th backward pass the ranks exchange some coordinates. A warning names a suspect with its machine.

    It needs three ranks or more, and shuffled data. It finds no malicious rank, nor noise shorter than the gradient.

    Parameters
    ----------
    every : backward passes from one comparison to the next, >= 1.
    """

    def __init__(self, every: int = 10) -> None:
        super().__init__()
        check_positive_int("every", every)
        self.every = every
        self._comparison: Comparison | None = None
        self._hooks: list[Any] = []

    def attach(self, model: nn.Module, group: dist.ProcessGroup | None = None) -> None:
        """Watch the gradients of a model, after DDP or FSDP has wrapped it. Every rank must call this.

        `group` has the ranks that train copies of the whole model. Default: all ranks.
        """
        self.detach()
        if not dist.is_initialized():
            hint = "start more, as with Trainer(strategy='ddp', devices=4), or call init_process_group before"
            raise ByzflowError(f"RankWatch compares 3 ranks or more, and this is one process: {hint}")
        world: Any = dist.group.WORLD
        self._group: Any = world if group is None else group
        n = int(self._group.size())
        if n < 3:
            raise SpecError(f"RankWatch needs 3 ranks or more, got {n}: of two, either may be the faulty one")
        self._comparison, self._log_backoff = Comparison(n), LogBackoff()
        self._device = next(model.parameters()).device
        self._parameters: list[Tensor] = []
        self._sizes: list[int] = []  # of each parameter; FSDP1 shows it as a whole in the backward pass alone
        self._passes = 0
        self._gathered: tuple[Tensor, list[int]] | None = None
        self._begin_backward([])
        self._watch_model(model)
        name = torch.frombuffer(bytearray(encode_device_name(self._device)), dtype=torch.uint8).to(self._device)
        names = all_gather_rows(name, self._group).tolist()
        self._names = [bytes(row).decode(errors="replace").strip() for row in names]

    def detach(self) -> None:
        """Stop watching the gradients."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def suspects(self) -> dict[int, str]:
        """Return the ranks whose gradients are outliers, each with the reason. It is the same on every rank."""
        if self._comparison is None:
            return {}
        self._compare_gathered()
        return dict(self._comparison.suspects)

    def on_after_setup(self, fabric: Any, module: Any) -> None:
        """Attach to a model that Fabric has set up, beside the earlier ones."""
        model = unwrap_fabric_module(module)
        if self._hooks:
            self._watch_model(model)
        else:
            self.attach(model)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Attach to the model that the Trainer's strategy has wrapped."""
        if getattr(trainer.strategy, "completes_gradients", False):  # one rank may then make more backward passes
            raise SpecError("RobustDDP names broken ranks itself: use either RankWatch or RobustDDP")
        self.attach(trainer.strategy.model)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """Stop watching. Log if no rank was named, because silence would hide a training that was too short."""
        self.detach()
        if self._comparison is None or self.suspects() or dist.get_rank(self._group):
            return
        count, needed = -(-self._passes // self.every), self._comparison.min_comparisons
        remedy = "train longer" + (", or take RankWatch(every=1)" if self.every > 1 else "")
        short = f", but most faults take {needed}: {remedy}" if count < needed else ""
        log.warning("RankWatch: no rank stood out in %d comparisons%s", count, short)

    # Each backward pass

    def _watch_model(self, model: nn.Module) -> None:
        if sharded := find_fsdp_modules(model, "FSDPModule"):
            get_device_mesh(model)
            for module in sharded:
                self._hooks.append(module.register_forward_pre_hook(self._watch_unsharded))
        elif sharded := find_fsdp_modules(model, "FullyShardedDataParallel"):
            self._watch_parameters([module._handle.flat_param for module in sharded if module._handle is not None])
        else:
            watched_ids = set(map(id, self._parameters))
            self._watch_parameters(p for p in model.parameters() if id(p) not in watched_ids)

    def _watch_unsharded(self, module: nn.Module, _: Any) -> None:
        """Watch the whole parameters that FSDP2 has just gathered. It reuses them in later passes."""
        watched_ids = set(map(id, self._parameters))
        unsharded = (p for p in module.parameters() if not hasattr(p, "device_mesh"))
        self._watch_parameters(p for p in unsharded if id(p) not in watched_ids)

    def _watch_parameters(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            if parameter.requires_grad:
                hook: Any = parameter.register_hook  # torch does not annotate it
                self._hooks.append(hook(partial(self._record_gradient, len(self._parameters))))
                self._parameters.append(parameter)
                self._sizes.append(parameter.numel())

    def _begin_backward(self, norms: list[Tensor]) -> None:
        """Choose the first small parameter for the norm. A fault anywhere in the backward pass has reached it."""
        self._small_index = next((index for index, size in enumerate(self._sizes) if size <= MAX_SMALL_ELEMENTS), 0)
        self._norms, self._norm, self._is_in_backward = norms, torch.zeros((), device=self._device), False
        self._samples: dict[int, Tensor] = {}

    def _record_gradient(self, index: int, gradient: Tensor) -> None:
        """Remember some of a gradient. Autograd calls this before the gradient is accumulated or reduced."""
        if not self._is_in_backward:
            self._is_in_backward = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end_backward)
        if gradient.is_sparse:
            return
        self._sizes[index] = gradient.numel()
        if index == self._small_index:
            self._norm = torch.linalg.vector_norm(gradient, dtype=torch.float32)
        if self._passes % self.every == 0:
            self._samples[index] = sample_coordinates(gradient, self._passes).to(self._device, torch.float32)

    def _end_backward(self) -> None:
        norms = [*self._norms, self._norm]
        self._compare_gathered()  # of the previous exchange: a GPU has finished it by now
        if self._passes % self.every == 0:
            sizes = [min(size, SAMPLE_SIZE) for size in self._sizes]
            parts = [self._samples.get(index, self._norm.new_zeros(size)) for index, size in enumerate(sizes)]
            self._gathered = all_gather_rows(torch.cat([torch.stack(norms), *parts]), self._group), sizes
            norms = []
        self._passes += 1
        self._begin_backward(norms)

    def _compare_gathered(self) -> None:
        if self._gathered is None or self._comparison is None:
            return
        (rows, sizes), self._gathered = self._gathered, None
        rows = rows.cpu()
        steps = rows.shape[1] - sum(sizes)
        self._comparison.add_norms(rows[:, :steps].T)
        self._comparison.add_samples(rows[:, steps:], sizes)
        for rank, reason in self._comparison.suspects.items():
            if dist.get_rank(self._group) == 0 and self._log_backoff.should_log(rank):
                log.warning("rank %d (%s): %s", rank, self._names[rank], reason)


def sample_coordinates(gradient: Tensor, pass_number: int) -> Tensor:
    """Return SAMPLE_SIZE coordinates of a gradient, the same on all ranks and others in another pass."""
    stride = max(1, gradient.numel() // SAMPLE_SIZE)
    return gradient.detach().reshape(-1)[pass_number * 7919 % stride :: stride][:SAMPLE_SIZE]


def encode_device_name(device: torch.device) -> bytes:
    return f"{socket.gethostname()} {device}".encode()[:DEVICE_NAME_BYTES].ljust(DEVICE_NAME_BYTES)
