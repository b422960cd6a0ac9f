"""The lines that a receiver logs during a round. What follows from a round's record is in `verdicts/round_log`."""

from collections.abc import Callable, Mapping
from logging import INFO, WARNING, getLogger
from typing import Any, ClassVar

from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import node_sort_key
from byzflow.engine.declared_state import Exclusion
from byzflow.errors import sanitize_line
from byzflow.verdicts.hosts import RoundHost

MAX_LOGGED_RETURNS = 2
MAX_LOGGED_SUBJECTS = 10  # the verdict has all


class ReceiverLog(StoredPart):
    """What a receiver has logged, so that it does not repeat itself. It replaces its tables, so a copy is its own."""

    STORED: ClassVar = {
        "round_index": "round_index",
        "logged_subjects": "_subjects",
        "quiet_nodes": "_quiet_nodes",
        "logged_tolerance": "_tolerance",
    }
    round_index = 0
    _subjects: Mapping[str, tuple[Any, ...]] = {}  # by kind of line
    _quiet_nodes = frozenset[Any]()
    _tolerance = (-1, INFO)  # f, and the level of its line

    def __init__(self, host: RoundHost, format_line: Callable[[str], str] = str, is_silent: bool = False) -> None:
        """`format_line` adds a host's prefix, or its names of nodes."""
        self._host = host
        self._format_line = format_line
        self.is_silent = is_silent

    def write(self, level: int, line: str) -> None:
        if not self.is_silent:
            getLogger(self._host.logger).log(level, "%s", self._format_line(line))

    def log_round(self, level: int, line: str) -> None:
        self.write(level, sanitize_line(f"round {self.round_index + 1}: {line}"))

    def log_once(self, kind: str, level: int, line: str, subject: Any = None) -> None:
        """Log a line, unless one of its kind was logged for this subject, or for many others."""
        subjects = self._subjects.get(kind, ())
        if subject not in subjects and len(subjects) < MAX_LOGGED_SUBJECTS:
            self._subjects = {**self._subjects, kind: (*subjects, subject)}
            self.log_round(level, line)

    def log_tolerance(self, rule: Tolerance, f: int, asked: int, members: int, rounds: int, prefix: str) -> None:
        """Log an f that the user has not given, when it changes or when the members outgrow the samples."""
        if not rule.chooses_f or self._tolerance == (f, WARNING):
            return
        level, line = rule.describe_f(f, asked, members, rounds, self._host.loss_option)
        if (f, level) != self._tolerance:
            self._tolerance = f, level
            getLogger(self._host.logger).log(level, "%s: %s", prefix, line)

    def log_exclusions(
        self, earlier: Mapping[Any, Exclusion], current: Mapping[Any, Exclusion], peer: Any = None
    ) -> None:
        """Log each exclusion and return. Once they prove brief, they are weak evidence, and get a lower level."""
        for node in sorted(earlier.keys() ^ current.keys(), key=node_sort_key):
            change = f"is excluded: {current[node].reason}" if node in current else "is no longer excluded"
            line = f"node {node} {change}"
            if node in current and len(self._quiet_nodes) >= MAX_LOGGED_RETURNS:
                self._quiet_nodes |= {node}
            level = self._host.exclusion_levels[node in self._quiet_nodes]
            if peer is not None:  # no warning, since each neighbour would repeat it
                level = min(level, INFO)
                line = f"at node {peer}, {line}"
            self.log_round(level, line)
        if returned := earlier.keys() - current.keys():
            self._quiet_nodes |= returned
