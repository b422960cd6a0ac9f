"""The pace of a run: the clients that hold it up, and the time since its last round."""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from statistics import median, median_low
from typing import Any

from byzflow.common.text.name_lists import join_names
from byzflow.verdicts.hosts import PEER
from byzflow.verdicts.participants import format_rounds
from byzflow.verdicts.protection import Basis
from byzflow.verdicts.rounds import MAX_NAMES, Round, name_node

RECENT_ROUNDS = 20
OVERDUE_FACTOR = 5
MIN_OVERDUE_S = 120  # Flower notices a lost node after up to a minute, and then goes on
MIN_DELAY_S = 60  # a shorter loss is not worth a line
MIN_DELAY_SHARE = 0.1  # of the run's time, for one client
MIN_MISSED_ROUNDS = 4
MIN_MISSED_SHARE = 0.8  # a slow site still counts now and then, if a round lacks other replies
TIME_MARGIN = 1.05
GRACE_REMEDY = "In the Message API, Robust(..., grace=SECONDS) ends a step without the slowest fifth of the clients."
GRACE_LIMIT = "Despite grace, a step needs its validators, 2f + 1 usable replies, and all but a fifth or f."
LOSSY_GRACE = "Only if the model can do without those data, Robust(..., grace=SECONDS) waits less."
HUNG_REMEDY = (
    "Such a site may still have been working. Next: if it is only slow, raise timeout or hung_timeouts; "
    "hung_timeouts=None always waits."
)
MAX_SILENCE_FACTOR = 2  # a site that is silent for longer than so many of its late replies is no longer just late
NODE_REMEDY = "Only if the model can do without those data, federation.grace = SECONDS waits less."
PEER_REMEDY = "Take fewer steps between two mixes there. A lower timeout goes on without it, and loses its data."


class LateReplies:
    """The recent replies of each client since its first late one."""

    def __init__(self) -> None:
        self._seconds: dict[tuple[int, str], deque[float]] = {}  # by node and step; 0 for a reply in time
        self._last_late: dict[int, float] = {}

    def add_late_reply(self, node: int, step: str, sent: float, free: float, now: float) -> float:
        """Return the seconds of the client's work. It was `free` once it had answered its earlier messages.

        A SuperNode begins a message then, but a simulated node begins at once. The last reply's time tells which holds.
        """
        recent = self._seconds.setdefault((node, step), deque(maxlen=RECENT_ROUNDS))
        last = recent[-1] if recent else 0.0
        recent.append(min(now - free, now - sent, key=lambda seconds: abs(seconds - last)))
        self._last_late[node] = now
        return recent[-1]

    def add_timely_replies(self, step: str, nodes: Collection[int]) -> None:
        """Forget each client that now answers in time more often than not."""
        for node in nodes:
            if recent := self._seconds.get((node, step)):
                recent.append(0.0)
                if 2 * recent.count(0.0) > len(recent):
                    del self._seconds[node, step]

    def list_nodes(self) -> set[int]:
        return {node for node, _ in self._seconds}

    def summarize(self, timeout: float, now: float) -> dict[str, list[float]]:
        """Return the `late` of a basis."""
        late: dict[str, list[float]] = {}
        for (node, _), recent in sorted(self._seconds.items()):
            times = [seconds for seconds in recent if seconds >= timeout]  # other replies only waited in its queue
            if times and now - self._last_late[node] <= MAX_SILENCE_FACTOR * (max(times) + timeout):
                longest = max(times[1:] or times)  # the first may have lain unnoticed
                need = [math.ceil(TIME_MARGIN * longest), round(min(median_low(times), longest), 1)]
                late[str(node)] = max(need, late.get(str(node), []))
        return late


class StepTimes:
    """The time that each client has cost a run, and the clients that `grace` keeps leaving behind."""

    def __init__(self) -> None:
        self.has_grace = False
        self.late = LateReplies()
        self._started = math.inf
        self._seconds = 0.0
        self._delays: dict[int | str, float] = {}
        self._asked = Counter[int]()
        self._missed = Counter[int]()
        self._reported: set[int] = set()
        self._late_seconds: dict[int, dict[str, list[float]]] = defaultdict(dict)  # by node and step
        self._quorum_seconds: dict[str, list[float]] = defaultdict(list)

    def add_step(self, started: float, seconds: float, arrivals: Mapping[Any, float], missing: Collection[Any]) -> None:
        """Share the time after the median reply among the later ones, and that after the last among the missing."""
        self._started = min(self._started, started)
        self._seconds = started + seconds - self._started
        usual = median(arrivals.values() or [0.0])
        last = max(arrivals.values(), default=0.0)
        lags = {node: max(0.0, arrival - usual) for node, arrival in arrivals.items()}
        total = sum(lags.values()) or 1.0
        delays = {node: (last - usual) * lag / total for node, lag in lags.items()}
        delays |= {node: (seconds - last) / len(missing) for node in missing}
        for node, delay in delays.items():
            self._delays[node] = self._delays.get(node, 0.0) + delay

    def add_late_reply(self, node: int, step: str, seconds: float) -> None:
        self._late_seconds[node].setdefault(step, []).append(seconds)

    def add_quorum(self, step: str, seconds: float, senders: Collection[int], missing: Collection[int]) -> list[int]:
        """Record a step that had enough replies after `seconds`. Return each slow client once in a run."""
        self._quorum_seconds[step].append(seconds)
        if step != "train":
            return []
        self._asked.update([*senders, *missing])
        self._missed.update(missing)
        slow = [node for node in missing if self._is_slow(node) and node not in self._reported]
        self._reported.update(slow)
        return slow

    def summarize(self, min_delay_s: float = MIN_DELAY_S) -> Basis:
        """Return the findings so far, for a round's audit. A run without stragglers has none."""
        basis = Basis()
        delays = {str(node): round(s, 1) for node, s in self._delays.items() if s > MIN_DELAY_SHARE * self._seconds}
        is_minority = 2 * len(delays) < len(self._delays)
        if is_minority and sum(delays.values()) > max(self._seconds / 2, min_delay_s):
            basis["delays"] = delays
            basis["seconds"] = round(self._seconds, 1)
            if self.has_grace:
                basis["has_grace"] = True
        for node in filter(self._is_slow, sorted(self._reported)):
            needs = [self._estimate_grace(step, seconds) for step, seconds in self._late_seconds[node].items()]
            basis.setdefault("slow", {})[str(node)] = max(needs, default=[])
        return basis

    def _estimate_grace(self, step: str, late_seconds: Sequence[float]) -> list[float]:
        usual = median(late_seconds[-RECENT_ROUNDS:])
        quorum = median(self._quorum_seconds[step][-RECENT_ROUNDS:] or [0.0])
        return [max(1, math.ceil(TIME_MARGIN * usual - quorum)), round(usual, 1)]

    def _is_slow(self, node: int) -> bool:
        return self._missed[node] >= max(MIN_MISSED_ROUNDS, MIN_MISSED_SHARE * self._asked[node])


def describe_stragglers(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the states "late sites", "hung sites", "delays" and "slow sites" of a verdict, where they hold."""
    basis = rounds[-1].basis
    names = {node: name for round in rounds for name, node in round.node_ids.items()}
    late = {node: times for node, times in basis.get("late", {}).items() if len(times) == 2}
    hung = {node: detail for node, detail in _find_hung_nodes(rounds).items() if node not in late}
    absences = Counter(name for round in rounds for name in round.missing)

    def describe_absence(node: str, detail: str = "") -> str:
        name = name_node(node, names.get(node))
        facts = [f"missing in {absences[name]:,} of {format_rounds(len(rounds))}"] if absences[name] else []
        return f"{name} ({'; '.join(filter(None, [*facts, detail]))})"

    texts = {}
    if late:
        sites = [describe_absence(node, f"usually {_format_duration(times[-1])}") for node, times in late.items()]
        need = max(times[0] for times in late.values())
        texts["late sites"] = (
            f"Replies came too late from {join_names(sites, MAX_NAMES)}. Next: timeout={need:.0f} includes them."
        )
    if hung:
        sites = [describe_absence(node, detail) for node, detail in hung.items()]
        texts["hung sites"] = f"Rounds stopped waiting for {join_names(sites, MAX_NAMES)}. {HUNG_REMEDY}"
    if delays := basis.get("delays"):
        nodes = join_names((name_node(node, names.get(node)) for node in delays), MAX_NAMES)
        lost = f"{_format_duration(sum(delays.values()))} of the run's {_format_duration(basis.get('seconds', 0))}"
        flower_remedy = GRACE_REMEDY if delays.keys().isdisjoint([*late, *hung]) else LOSSY_GRACE
        if basis.get("has_grace"):
            flower_remedy = GRACE_LIMIT
        remedy = flower_remedy if rounds[-1].is_from_flower else NODE_REMEDY
        if basis.get("host") == PEER.name:
            remedy = PEER_REMEDY
        texts["delays"] = f"Waiting for {nodes} took {lost}. {remedy}"
    sites = []
    for node, times in basis.get("slow", {}).items():
        detail = "it has not answered"
        if len(times) == 2:
            detail = f"usually {_format_duration(times[1])}; grace={times[0]:.0f} includes it if the timeout allows"
        sites.append(f"{name_node(node, names.get(node))} ({detail})")
    if sites:
        texts["slow sites"] = f"grace kept leaving out {join_names(sites, MAX_NAMES)}. The model lacks those data."
    return texts


def _find_hung_nodes(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the nodes for which a step did not wait, each with a note if they hung in evaluation."""
    nodes: dict[str, str] = {}
    for round in rounds:
        nodes |= dict.fromkeys(round.basis.get("hung_in_evaluation", ()), "the evaluations lack it")
        if hung := round.basis.get("hung"):
            missing = set(map(round.get_node_id, round.missing))
            nodes |= {node: "" for node in hung if node in missing and node not in nodes}
    return nodes


def find_late_sites(rounds: Sequence[Round]) -> set[str]:
    """Return the sites that keep answering after their step has ended."""
    basis = rounds[-1].basis
    nodes = {*basis.get("late", ()), *(node for node, times in basis.get("slow", {}).items() if times)}
    return {name for round in rounds for name in round.missing if round.get_node_id(name) in nodes}


def describe_pace(rounds: Sequence[Round], now: float) -> tuple[str, bool]:
    """Return a line on the last round's time, and whether the next round is overdue. Without times, the line is ""."""
    times = []
    for round in rounds[-RECENT_ROUNDS:]:
        with suppress(ValueError, OverflowError, OSError):
            times.append(datetime.fromisoformat(round.time).timestamp())
    if not times:
        return "", False
    silence = max(0.0, now - times[-1])
    line = f"Round {rounds[-1].number} ended {_format_duration(silence)} ago."
    if len(times) < 2:
        return line, False
    usual = median(later - earlier for earlier, later in pairwise(times))
    line += f" A round takes {_format_duration(usual)}."
    if silence <= max(MIN_OVERDUE_S, OVERDUE_FACTOR * usual):
        return line, False
    return f"{line} The run has ended, or its server has stopped or waits for nodes: read its log.", True


def _format_duration(seconds: float) -> str:
    for unit, size in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:,.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else "less than 1 s"
