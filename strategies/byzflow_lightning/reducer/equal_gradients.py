"""Parameters whose gradients are identical on all ranks, so that the aggregator has nothing to compare.

That is harmless if autograd has computed the same on each rank. Otherwise the program has combined them itself.
Each rank describes only its own gradient, so that no owner of a shard can end the run.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from byzflow.common.text.name_lists import join_names
from byzflow.common.torch_internals import has_tensor_hooks, register_first_hook
from byzflow.errors import SpecError
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.reducer.exchange.reduction import OwnGradients
from byzflow_lightning.reducer.gathers import gather_on_host
from byzflow_lightning.reducer.replicas.checksum import COLUMNS, compute_checksum

# In reductions: a program may begin to average after a warm-up. It is a prime, so that no cycle of steps evades it.
CHECK_EVERY = 53
CHECKS_IN_A_ROW = 2  # each optimizer of a step has a reduction, and each check waits for the device
MAX_KEPT_SIZE = 1 << 12  # coordinates; the parts of a larger gradient do not add up to equal sums by chance
CHECKSUM_MODULUS = 2**53 - 111  # a prime that float64 holds
NOTHING_COMPARED = "Their gradients were identical, so nothing could be compared."
ALWAYS_IDENTICAL = (
    "The gradients of {} were identical on all ranks in each check, so a faulty rank can reach them if the program "
    "computes them with its own collectives."
)
ALREADY_AVERAGED = (
    "the program has already averaged the ranks' gradients of {}, so a faulty rank would reach the model: remove its "
    "own all_reduce or all_gather of gradients, with the division by the number of ranks, and byzflow aggregates them"
)
Key = tuple[str, int]  # the name and the id of a parameter, since two models may use one name


class EqualGradients:
    """Checks the reductions of one group of ranks: each while all gradients are identical, and else a few.

    A check compares norms. A parameter with equal ones is *watched* in its next reduction, which compares its bits,
    and what autograd has computed for it.
    """

    def __init__(self) -> None:
        self.has_differed = False
        self._always_identical: dict[Key, bool] = {}  # a gradient of zero tells nothing
        self._reductions = 0
        self._noted: list[tuple[Key, Tensor | None]] = []  # the parameters of this reduction
        # By their places there: the norms, the checksums, and the L1 norms of what autograd has computed.
        self._columns: list[dict[int, Tensor]] = [{}, {}, {}]
        self._watched: dict[Key, Any] = {}  # the handles of the hooks. FSDP's parameters have none
        self._computed: dict[Key, Tensor] = {}

    def _is_scheduled(self) -> bool:
        if not self.has_differed or self._reductions % CHECK_EVERY < CHECKS_IN_A_ROW:
            return True
        # Some gradients are identical only at first, as that of the last bias under an L1 loss.
        return self._reductions.bit_count() == 1 and any(self._always_identical.values())

    def note_gradients(self, gradients: OwnGradients) -> None:
        """Read what this rank sends, if this reduction is checked. That does not wait for the device."""
        if not self._watched and not self._is_scheduled():
            return
        norms, checksums, computed_norms = self._columns
        for name, gradient, parameter in gradients:
            key = name, id(parameter)
            place = len(self._noted)
            self._noted.append((key, parameter))
            wide = torch.promote_types(gradient.dtype, torch.float32)
            norms[place] = torch.linalg.vector_norm(gradient, dtype=wide)
            if not self.has_differed or key in self._watched:
                weights = torch.arange(1, 2 * COLUMNS, 2, device=gradient.device)  # odd, so that no bit is lost
                checksums[place] = (compute_checksum([gradient], gradient.device) * weights).sum() % CHECKSUM_MODULUS
            if key in self._computed:
                computed = self._computed[key].abs().sum(dtype=wide)
                computed_norms[place] = computed.where(_may_be_average(gradient, computed), 0)

    def end_reduction(self, is_skipped: bool, rejected: Collection[int], f: int, group: Any, device: Any) -> None:
        """Raise SpecError if different gradients have become identical. Every rank must call this."""
        noted, self._noted = self._noted, []
        columns, self._columns = self._columns, [{}, {}, {}]
        if is_skipped:
            self._computed.clear()
            return
        if noted:
            own = torch.zeros(len(noted), len(columns), dtype=torch.float64, device="cpu")
            for index, column in enumerate(columns):
                if column:
                    own[list(column), index] = torch.stack(list(column.values())).cpu().double()
            table = gather_on_host(own.flatten(), group, device).view(-1, *own.shape)
            is_scheduled = self._is_scheduled()
            self._note_differences([key for key, _ in noted], table, rejected, columns[1].keys())
            self._stop_watching(key for key, _ in noted)
            for place in _find_equal_gradients(table, f, [name for (name, _), _ in noted]):
                if is_scheduled:
                    self._watch_parameter(*noted[place])
        self._reductions += 1
        if self._reductions % CHECK_EVERY == 0:  # a parameter that is frozen by now has no next reduction
            self._stop_watching(list(self._watched))

    def _note_differences(
        self, keys: list[Key], table: Tensor, rejected: Collection[int], exact: Collection[int]
    ) -> None:
        """`exact` has the places of the gradients with a checksum."""
        rows = table[[rank for rank in range(len(table)) if rank not in rejected], :, :2]
        if len(rows) < 2:
            self.has_differed = True
            return
        are_different = (rows != rows[0]).any(2).any(0).tolist()
        self.has_differed |= any(are_different)
        for place, (key, norm) in enumerate(zip(keys, rows[0, :, 0].tolist(), strict=True)):
            if are_different[place]:
                self._always_identical[key] = False
            elif norm and place in exact:
                self._always_identical.setdefault(key, True)

    def _watch_parameter(self, key: Key, parameter: Tensor | None) -> None:
        self._watched[key] = None
        if parameter is None or not parameter.requires_grad:
            return
        # A hook that clips can give a bias the same gradient on all ranks. `gradient_hooks` sees one that sends it.
        if parameter.ndim > 1 or not has_tensor_hooks(parameter):
            self._watched[key] = register_first_hook(parameter, partial(self._add_gradient, key, parameter.shape))

    def _stop_watching(self, keys: Iterable[Key]) -> None:
        for key in keys:
            self._computed.pop(key, None)
            if (handle := self._watched.pop(key, None)) is not None:
                handle.remove()

    def _add_gradient(self, key: Key, shape: torch.Size, gradient: Tensor | None) -> None:
        """Autograd calls this also in `torch.autograd.grad`, and before the program's own hooks."""
        if gradient is None:
            return
        with suppress(RuntimeError):  # other batched gradients cannot be read
            part = torch.func.debug_unwrap(gradient).detach()  # of a Jacobian's `vmap`
            if part.shape != shape or part.numel() > MAX_KEPT_SIZE:
                part = part.abs().sum(dtype=torch.float32)
            self._computed[key] = self._computed.get(key, 0) + part


def describe_identical_gradients(groups: Iterable[EqualGradients]) -> str:
    """Return a sentence that names the parameters whose gradients were always identical, or ""."""
    names = [name for group in groups for (name, _), is_identical in group._always_identical.items() if is_identical]
    return ALWAYS_IDENTICAL.format(join_names(names, MAX_NAMES)) if names else ""


def _find_equal_gradients(table: Tensor, f: int, names: list[str]) -> list[int]:
    """Return the places of the gradients that nearly all ranks have. Raise SpecError if autograd's have differed."""
    sent = table[..., :2]
    is_common = (sent == sent.nanmedian(0).values).all(2) & (sent[..., 0] > 0) & sent[..., 0].isfinite()
    places: list[int] = (is_common.sum(0) >= max(2, len(table) - f, 2 * f + 1)).nonzero().flatten().tolist()
    averaged = []
    for place in places:
        computed = set(table[is_common[:, place], place, 2].tolist())
        if len(computed) > f + 1:  # f ranks can add only f values to that of the others
            averaged.append(names[place])
    if averaged:
        raise SpecError(ALREADY_AVERAGED.format(join_names(averaged, MAX_NAMES)))
    return places


def _may_be_average(gradient: Tensor, computed: Tensor) -> Tensor:
    """Return whether a gradient is more than zeros and signs, and has not absorbed autograd's in its rounding.

    Both can make identical gradients of different ones, as with clipping, or with a weight decay that a hook adds.
    """
    magnitudes = gradient.abs()
    has_magnitudes = ((magnitudes > 0) & (magnitudes < magnitudes.max())).any()
    return has_magnitudes & (computed > torch.finfo(gradient.dtype).eps * magnitudes.sum(dtype=computed.dtype))
