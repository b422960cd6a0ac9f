"""The buffers that the first rank alone changes, such as a moving average of the weights and its counter.

The other ranks do not take such a value, because a fault looks the same. But the first rank keeps it, and so saves it.
It shows the agreement a *stand-in* with the agreed value, so no message changes, and later updates cost nothing.
"""

from collections import Counter
from collections.abc import Callable
from logging import getLogger
from typing import Any

import torch
from torch import Tensor

from byzflow.common.text.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.reducer.buffers.buffer_copies import Tensors, is_bitwise_equal
from byzflow_lightning.reducer.buffers.flat_buffers import FlatBuffers
from byzflow_lightning.reducer.buffers.gathered_buffers import get_layout
from byzflow_lightning.reducer.host.copies import view_as_bytes

log = getLogger("byzflow_lightning")


class KeptBuffers:
    """Only the first rank of a group ever has `stand_ins`. `list_buffers` returns the model's own tensors."""

    def __init__(self, f: int, list_buffers: Callable[[], dict[str, Any]]) -> None:
        self.stand_ins: Tensors = {}
        self._f = f
        self._list_buffers = list_buffers
        self._may_keep = False  # before the first step
        self._is_reported = False
        self._steps = 0
        # The buffers that more than f other ranks have changed: in the last step, and before the last agreement.
        self._common_in_step: set[str] = set()
        self._common: set[str] = set()
        self._candidates: dict[str, tuple[Tensor, Tensor]] = {}  # this rank's value, and the last agreed one
        self._contested: set[str] = set()  # the kept buffers that another rank has changed
        self._first_values: Tensors = {}
        self._reverted: set[str] = set()
        self._is_repeated = False  # whether a kept buffer has changed again, as a single fault does not

    def judge_rank(self, is_excluded: bool, is_reported: bool) -> None:
        """Let the next agreement repair the buffers if this rank's gradient no longer counts.

        A single change may be the cause of any report. But one failed batch must not erase the average of a whole run.
        """
        if is_reported and self.stand_ins and not self._is_repeated:
            buffers = self._list_buffers()
            for name in self.stand_ins.keys() & buffers.keys():
                self._note_value(name, buffers[name])
        self._is_reported = is_reported
        self._may_keep = not is_excluded
        if self.stand_ins and (is_excluded or self._is_in_doubt()):
            names = join_names(self.stand_ins, MAX_NAMES)
            log.warning("rank 0 stands out, so the other ranks' values replace its own in the buffers %s", names)
            self.stand_ins.clear()

    def _is_in_doubt(self) -> bool:
        return self._is_reported and not self._is_repeated

    def _note_value(self, name: str, value: Tensor) -> None:
        value = value.detach().to("cpu", copy=True)
        self._is_repeated |= not is_bitwise_equal(value, self._first_values.setdefault(name, value))

    def note_changes(self, messages: list[Any], flats: list[FlatBuffers], last: Tensors, ends_step: bool) -> None:
        """Before an agreement writes anything, copy the buffers that only this rank has changed."""
        own, *others = messages
        counts = _count_changes(others, flats)
        common = {name for name, count in counts.items() if count > self._f}
        self._steps += ends_step
        names = _count_changes([own], flats).keys() - common - self._common - self._common_in_step
        if self._steps > 1:  # before the first step, all ranks may have initialized an average
            self._common = common
            if ends_step:
                self._common_in_step = common
        if self.stand_ins:
            self._contested = common | _count_changes([other for other in others if other.is_usable], flats).keys()
        self._candidates = {}
        if names and own.is_usable and self._may_keep:
            buffers = self._list_buffers()
            self._candidates = {
                name: (buffers[name].detach().clone(), last[name].clone()) for name in names & last.keys()
            }

    def keep_outvoted_values(
        self, last: Tensors, is_overwritten: Callable[[str], bool], write_agreed: Callable[[Tensors], None]
    ) -> None:
        """After an agreement, restore the copies that it has ignored. `write_agreed` writes its values to buffers."""
        for name in self._contested & self.stand_ins.keys():  # the next agreement judges this rank's real value
            del self.stand_ins[name]
        candidates, self._candidates = self._candidates, {}
        values = {}
        for name, (value, earlier) in sorted(candidates.items()):
            is_outvoted = is_overwritten(name) and is_bitwise_equal(last[name], earlier)
            if is_outvoted and _may_be_intended(value.cpu(), earlier):
                values[name] = value
        if not values:
            return
        is_new = not values.keys() <= self._first_values.keys()
        for name, value in values.items():
            self._note_value(name, value)
        self._is_repeated |= not self._reverted.isdisjoint(values)  # a reverted counter takes its first value again
        if self._is_in_doubt():
            self._reverted.update(values)
            return
        buffers = self._list_buffers()
        write_agreed({name: buffers[name] for name in values})
        for name, value in values.items():
            self.stand_ins[name] = buffers[name].detach().clone()
            with torch.inference_mode(buffers[name].is_inference()):
                buffers[name].data.copy_(value)
        if is_new:
            log.warning(
                "rank 0 alone has changed the buffers %s. It keeps and saves its values while its gradient counts, but "
                "the other ranks do not get them: if they need them, update the buffers on all ranks",
                join_names(values, MAX_NAMES),
            )


def _count_changes(messages: list[Any], flats: list[FlatBuffers]) -> Counter[str]:
    """Return how many of these ranks have changed each buffer."""
    counts = Counter(name for message in messages for name in message.changes)
    for flat in flats:
        counts.update(flat.count_changes([message.flat_changes.get(flat.key, b"") for message in messages]))
    return counts


def _may_be_intended(value: Tensor, last: Tensor) -> bool:
    """Return False for new NaN or Inf, and for a flipped bit. A counter changes in one byte too."""
    if get_layout(value) != get_layout(last) or is_bitwise_equal(value, last):
        return False
    if not value.is_floating_point():
        return True
    is_flip = value.numel() > 1 and int((view_as_bytes(value) != view_as_bytes(last)).count_nonzero()) == 1
    return not is_flip and bool((value.isfinite() | ~last.isfinite()).all())
