"""Limits for each peer: a budget of bytes that may wait here, and a score that its faults lower."""

import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from logging import getLogger
from typing import TYPE_CHECKING

from byzflow.errors import WireError, sanitize_line

if TYPE_CHECKING:
    from byzflow.transport.socket_link import SocketLink

log = getLogger("byzflow")
PEER_TEXT_PATTERN = re.compile(r"'[^']*'?|-?\d+")  # numbers and quoted words in a reason, which the peer can choose
UNTRUSTED = "certificate not trusted"
MAX_LOGGED_REASONS = 100
# Valid frames so outweigh at most ten faults.
MAX_SCORE = 100.0
FAULT_PENALTY = 10.0  # points for each rejected frame
SLOW_PENALTY = 5.0  # points for a link that was silent, or ended within a frame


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


@dataclass
class _Quota:
    budget: Budget
    links: list[SocketLink] = field(default_factory=list)
    past_score: float = 0.0  # score from links that have ended

    @property
    def score(self) -> float:
        """The score, between -100 and 100, by which peers keep their places. Good frames raise it, faults lower it."""
        return _clamp_score(self.past_score + sum(link.frames_in for link in self.links))

    def remove_link(self, link: SocketLink) -> None:
        """Remove a link that has ended, and keep its score."""
        faults = sum(link.refused.values())
        self.links.remove(link)
        cost = SLOW_PENALTY if link.slow else FAULT_PENALTY * faults
        self.past_score = _clamp_score(_clamp_score(self.past_score + link.frames_in) - cost)


class Accounts:
    """The quotas of all peers, and counts of their refused frames and links."""

    def __init__(self, budget: int, forget: bool) -> None:
        """`budget` is in bytes for each peer. `forget` drops peers without a link, if only addresses identify them."""
        self.budget, self._forget = budget, forget
        self.refused: dict[str, dict[str, int]] = {}  # peer -> reason -> count
        self._quotas: dict[str, _Quota] = {}
        self._logged_kinds: set[str] = set()

    @property
    def links(self) -> dict[str, list[SocketLink]]:
        """Open links by peer, in both directions."""
        return {peer: list(quota.links) for peer, quota in self._quotas.items() if quota.links}

    def score(self, peer: str) -> float:
        """Return a peer's score, between -100 and 100, or 0 for an unknown peer."""
        return self._quotas[peer].score if peer in self._quotas else 0.0

    def count(self, peer: str, reason: str) -> None:
        """Count a refusal. At most 1000 peers and 20 reasons for each are kept apart."""
        reasons = self.refused.setdefault(peer if peer in self.refused or len(self.refused) < 1000 else "others", {})
        reason = sanitize_line(reason, 100)
        reason = reason if reason in reasons or len(reasons) < 20 else "other reasons"
        kind = PEER_TEXT_PATTERN.sub("*", reason)
        if kind not in self._logged_kinds and len(self._logged_kinds) < MAX_LOGGED_REASONS:
            self._logged_kinds.add(kind)
            log.warning("refused %s: %s (more of this kind are counted, not logged)", peer, reason)
        reasons[reason] = reasons.get(reason, 0) + 1

    def _register_link(self, link: SocketLink) -> Budget:
        quota = self._quotas.setdefault(link.peer, _Quota(Budget(self.budget)))
        quota.links.append(link)
        return quota.budget

    def _unregister_link(self, link: SocketLink) -> None:
        if not link.peer:
            self.count("unknown", UNTRUSTED)
        elif (quota := self._quotas.get(link.peer)) is not None:
            quota.remove_link(link)
            if self._forget and not quota.links:
                del self._quotas[link.peer]


def _clamp_score(score: float) -> float:
    return max(-MAX_SCORE, min(MAX_SCORE, score))
