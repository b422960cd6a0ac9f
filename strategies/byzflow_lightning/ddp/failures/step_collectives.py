"""Steps that communicate, as by `self.all_gather`. A rank that fails in one cannot skip it, because the others wait.

A rank claims each collective operation of a step in the group's store before it starts it. A failed rank claims the
first one that it misses. The later of two such claims ends the run at once, so no two different operations ever meet.
A step that neither fails nor communicates does not use the store.

Each claim takes a message. So after the first few operations, ranks claim only where a pass may end: where an earlier
pass ended, or beyond the longest. An error at another place ends the run, since the others most likely wait.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch.distributed as dist

from byzflow.common.torch_internals import get_default_store
from byzflow.errors import sanitize_line
from byzflow_lightning.reducer.program_collectives import count_failed_exchanges, listen_to_collectives

FIRST_CLAIMS = 8
MAX_CAUSE_CHARS = 400
STARTED, MISSED = "started", "missed"


class StepCollectives:
    """The claims of one rank. A pass is a step, or a backward pass. All ranks count them alike."""

    def __init__(self, run_id: int, on_start: Callable[[], None]) -> None:
        self._on_start = on_start  # is called before each operation of a step
        self.has_left_others = False  # whether this rank ends the run while others wait elsewhere
        self._run_id = run_id
        self._phase = self._pass = self._count = 0
        self._final_counts = {0}  # the numbers of operations of the earlier passes
        self._own_keys: list[str] = []
        self._is_failed = False  # in this phase
        self._is_training = True
        self._has_communicated = {True: False, False: False}  # by `_is_training`
        self._failed_exchanges = count_failed_exchanges()  # before this pass

    @property
    def has_communicated(self) -> bool:
        """Whether any pass of the present kind, training or evaluation, has communicated so far."""
        return self._has_communicated[self._is_training]

    def has_failed_exchange(self) -> bool:
        """Return whether an error has left an exchange with the other ranks in this pass."""
        return count_failed_exchanges() > self._failed_exchanges

    def begin_phase(self, *, is_training: bool) -> None:
        """Begin a training step or an evaluation. All ranks have left the phase before it."""
        while self._own_keys:
            get_default_store().delete_key(self._own_keys.pop())
        self._is_training = is_training
        self._phase += 1
        self._pass = 0
        self._is_failed = False

    def begin_pass(self) -> None:
        self._final_counts.add(self._count)
        self._failed_exchanges = count_failed_exchanges()
        self._pass += 1
        self._count = 0

    def watch_step(self) -> AbstractContextManager[None]:
        return listen_to_collectives(self._claim_start)

    def watch_backward(self) -> AbstractContextManager[None]:
        """A backward pass communicates only for a forward pass that did."""
        is_watched = self.has_communicated and not self._is_failed
        return listen_to_collectives(self._claim_start if is_watched else None)

    def claim_rest_of_pass(self, cause: str) -> bool:
        """Return whether this rank may skip the rest of the pass."""
        return self.is_next_claimed() and self._claim_miss(self._pass, self._count, cause)

    def claim_missing_loss(self, cause: str) -> bool:
        """Return whether this rank may go on without the loss of a training step, and so without its backward pass."""
        self._is_failed = True
        if self.is_next_claimed() and not self.claim_rest_of_pass(cause):
            return False
        return not self.has_communicated or self._claim_miss(self._pass + 1, 0, cause)

    def is_next_claimed(self) -> bool:
        """Return whether the ranks claim the next operation of this pass."""
        if self._count < FIRST_CLAIMS or self._count in self._final_counts:
            return True
        return self._count > max(self._final_counts)

    def _claim_miss(self, number: int, position: int, cause: str) -> bool:
        return self._claim(number, position, MISSED, cause)[0] == MISSED

    def _claim_start(self) -> None:
        self._has_communicated[self._is_training] = True
        self._on_start()
        if not self.is_next_claimed():
            self._count += 1
            return
        kind, rank, cause = self._claim(self._pass, self._count, STARTED)
        self._count += 1
        if kind == MISSED:
            self.has_left_others = True
            fault = sanitize_line(f"rank {rank} has left a step that communicates, with {cause}", MAX_CAUSE_CHARS)
            raise dist.DistError(f"{fault}. Next: correct that rank's data or the step, and resume from a checkpoint")

    def _claim(self, number: int, position: int, kind: str, cause: str = "") -> list[str]:
        """Return the kind, the rank and the cause of the first claim of an operation."""
        store: Any = get_default_store()
        key = f"byzflow/step/{self._run_id}/{self._phase}/{number}/{position}"
        claim = f"{kind} {dist.get_rank()} {cause[:MAX_CAUSE_CHARS]}".encode(errors="replace")
        first = store.compare_set(key, b"", claim)
        if first == claim:
            self._own_keys.append(key)
        return [*first.decode(errors="replace").split(" ", 2), "", ""][:3]
