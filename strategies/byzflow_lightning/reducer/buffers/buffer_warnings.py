"""Warnings of buffers whose agreed values give another result than plain DDP."""

from collections import Counter
from logging import getLogger

from torch import Tensor

from byzflow.common.torch_internals import count_writes
from byzflow_lightning.reducer.buffers.buffer_copies import Tensors, is_bitwise_equal, is_dense

log = getLogger("byzflow_lightning")
# So many in a row have a chance of 1 in a million.
MAX_ONE_SIDED_STEPS = 20
LATE_CHANGE = (
    "the buffer %s is changed after the backward pass, when byzflow has already replaced each rank's own value, so a "
    "sum or mean over the ranks is wrong. Next: pass broadcast_buffers=False to DDPStrategy or DDP, which leaves "
    "BatchNorm protected; with FSDP or buffers='median', keep the value in a plain attribute"
)


class BufferWarnings:
    def __init__(self, is_writer: bool) -> None:
        self._warns_of_bias = self._warns_of_late_change = is_writer
        self._one_sided_steps = Counter[str]()  # negative if the buffer of rank 0 was the smaller one
        self._writes: dict[str, int] = {}

    def note_replaced(self, buffers: Tensors) -> None:
        """Note the buffers that a step's end has replaced here, except those that any forward pass changes."""
        names = [name for name in buffers if not name.endswith(("running_mean", "running_var"))]
        self._writes = {name: count_writes(buffers[name]) for name in names if not buffers[name].is_inference()}

    def find_late_change(self, buffers: Tensors, agreed: Tensors) -> str:
        """Return one of them that the program has changed or written since, or "". A mean keeps the value."""
        writes, self._writes = self._writes, {}
        for name, count in writes.items():
            buffer = buffers.get(name)
            if buffer is None or not is_dense(buffer) or buffer.is_inference():
                continue
            if count_writes(buffer) != count or not is_bitwise_equal(buffer.cpu(), agreed[name]):
                return name
        return ""

    def warn_of_late_change(self, claimed_names: list[str], buffers: Tensors) -> None:
        for name in claimed_names:
            if name in buffers and self._warns_of_late_change:
                self._warns_of_late_change = False
                log.warning(LATE_CHANGE, name)

    def warn_of_bias(self, name: str, first: Tensor, chosen: Tensor) -> None:
        """Warn once if the replaced values of rank 0 all lie on one side, as with a running mean of rare samples."""
        if not self._warns_of_bias or not first.is_floating_point():
            return
        side = int((first.double() - chosen.double()).nansum().sign())
        if side * self._one_sided_steps[name] < 0:
            self._one_sided_steps[name] = 0
        self._one_sided_steps[name] += side
        if abs(self._one_sided_steps[name]) >= MAX_ONE_SIDED_STEPS:
            self._warns_of_bias = False
            log.warning(
                "unlike in plain DDP, the buffer %s omits outliers of rank 0, which all lie on one side. Next: check "
                "that rank; if the buffer tracks rare samples, average it with all_reduce where you update it",
                name,
            )
