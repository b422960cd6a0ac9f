"""The server's wait for the metrics and digests of its sites, under the rule that it keeps for updates."""

import time
from collections.abc import Awaitable, Callable

from byzflow.federation.rounds.schedule import Run
from byzflow.peers.network.deadlines import MissedDeadlines
from byzflow.peers.network.messages import NodeId
from byzflow.verdicts.pace import StepTimes

WaitUntil = Callable[[Callable[[], bool], float], Awaitable[bool]]


class SiteWait:
    """Waits for one kind of message in each round, for at most `deadline` seconds. `times` gets each site's cost."""

    def __init__(self, run: Run, deadline: float, wait_until: WaitUntil, times: StepTimes) -> None:
        self._run = run
        self._deadline = deadline
        self._wait_until = wait_until
        self._times = times
        self.missed = MissedDeadlines()

    async def wait(self, find_pending: Callable[[], set[NodeId]], is_last: bool) -> None:
        """Wait until no site is pending. After the last round, that includes hung sites, and `grace` does not apply."""
        sites, grace = self._run.contributors, self._run.rounds.grace
        slowest = len(sites) - self._run.compute_quorum(sites)
        began = time.monotonic()
        end = deadline_at = began + self._deadline
        arrivals = dict.fromkeys(sites, 0.0)
        pending = find_pending()
        while awaited := pending if is_last else self.missed.select_awaited(pending, began):
            now = time.monotonic()
            if now >= deadline_at:
                self.missed.add_misses(awaited, now, self._deadline, slowest)
            if grace is not None and len(pending) <= slowest and not is_last:
                end = min(end, now + grace)
            if now >= end:
                break
            await self._wait_until(lambda: find_pending() != pending, end - now)  # noqa: B023
            arrivals |= dict.fromkeys(pending, time.monotonic() - began)
            pending = find_pending()
        self.missed.forget(arrivals.keys() - pending)
        answered = {site: seconds for site, seconds in arrivals.items() if site not in pending}
        self._times.add_step(began, time.monotonic() - began, answered, awaited)
