"""The budget of bytes that each peer may have waiting here."""

from collections import deque
from collections.abc import Callable

from byzflow.errors import WireError

UNTRUSTED = "certificate not trusted"


class Budget:
    """The bytes of arrays that one peer may have waiting here, over all its links.

    Frames without room wait in order. Each peer has its own budget: a common one would let one peer block all others.
    """

    def __init__(self, total: int) -> None:
        self.total, self.used = total, 0
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()

    def acquire(self, size: int, on_granted: Callable[[], None]) -> bool:
        """Take room and return True, if there is enough now.

        Otherwise `on_granted` is called once the room was taken. Raises WireError for a size above the whole budget.
        """
        if size > self.total:
            raise WireError(f"{size} bytes of arrays in one frame; a peer may have {self.total} on their way")
        if size and (self._waiting or self.used + size > self.total):
            self._waiting.append((size, on_granted))
            return False
        self.used += size
        return True

    def release(self, size: int) -> None:
        """Give room back to the budget, after a frame was taken from the link, or after the link ended."""
        self.used -= size
        while self._waiting and self.used + self._waiting[0][0] <= self.total:
            size, on_granted = self._waiting.popleft()
            self.used += size
            on_granted()

    def cancel_request(self, on_granted: Callable[[], None]) -> None:
        self._waiting = deque(entry for entry in self._waiting if entry[1] != on_granted)
        self.release(0)
