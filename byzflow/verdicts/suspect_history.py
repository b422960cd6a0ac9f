"""The suspects of a run, each with the last round before it began to stand out, or to have any weight.

A verdict computes this from its rounds. A server updates it in each round and stores it in its checkpoint, so that
`byzflow rewind` gives the same advice without any other file. The server also adds its members, for `--without`.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec

from byzflow.verdicts.rounds import Round

# Evidence lags behind a fault, and the more so the slower it grows. So the clean round lies before the rounds in which
# a suspect was only unusual, by as many rounds again, within these limits. Only its own rounds count.
MIN_MARGIN_ROUNDS = 3
MAX_MARGIN_ROUNDS = 12
MAX_PAUSE_ROUNDS = 2


class Suspect(msgspec.Struct):
    """A node that was suspect at some time. `clean_round` is None if it lies before the known rounds."""

    name: str
    first_round: int
    clean_round: int | None
    is_cleared: bool = False


class Member(msgspec.Struct, omit_defaults=True):
    """A node that was connected from `first_round` to `last_round`."""

    name: str
    first_round: int
    last_round: int
    counted_round: int | None = None
    """The first round that used anything of it. An update without weight counts too, since it moves the medians."""
    reported_id: str = ""


class _Trace(msgspec.Struct, omit_defaults=True):
    """The latest rounds of a node that was never suspect: calm ones, a number of unusual ones, and a pause since."""

    first_round: int
    calm: list[int] = []
    num_unusual: int = 0
    pause: list[int] = []
    is_weightless: bool = False
    """Whether it has had no weight in the whole run. Until it has, `first_round` is its latest round."""

    def add_round(self, number: int, is_unusual: bool) -> None:
        if is_unusual:
            self.num_unusual += 1 + len(self.pause)
            self.pause = []
            return
        self.pause.append(number)
        if not self.num_unusual or len(self.pause) > MAX_PAUSE_ROUNDS:
            self.calm = [*self.calm, *self.pause][-MAX_MARGIN_ROUNDS:]
            self.num_unusual = 0
            self.pause = []

    def estimate_clean_round(self, is_complete: bool) -> int | None:
        margin = min(max(MIN_MARGIN_ROUNDS, self.num_unusual), MAX_MARGIN_ROUNDS)
        if len(self.calm) >= margin:
            return max(self.calm[-margin], self.first_round) - 1
        return self.first_round - 1 if is_complete else None


class SuspectHistory(msgspec.Struct):
    """All keys are node ids. `excluded` is the option `exclude_nodes` of the last round.

    `max_excluded` is the number of nodes that the aggregator can do without, if it is known. `members` is
    complete if `members_since` is 1. `outside_schema` are the workers that came too late to describe their data.
    """

    suspects: dict[str, Suspect] = {}
    excluded: list[str] = []
    max_excluded: int | None = None
    first_round: int = 0
    last_round: int = 0
    traces: dict[str, _Trace] = {}
    members: dict[str, Member] = {}
    members_since: int = 0
    outside_schema: list[str] = []

    @classmethod
    def from_rounds(cls, rounds: Iterable[Round]) -> SuspectHistory:
        history = cls()
        for round in rounds:
            history.add_round(round)
        return history

    @classmethod
    def from_json(cls, text: str) -> SuspectHistory:
        """Return the history that `to_json` wrote. Raises ValueError for another text."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(f"invalid history of suspects: {error}") from None

    def to_json(self) -> str:
        return msgspec.json.encode(self).decode()

    def add_round(self, round: Round) -> None:
        """Update the history. Only a node that takes part can be cleared: leaving or being excluded clears nobody."""
        self.first_round = self.first_round or round.number
        self.last_round = round.number
        self.excluded = [round.get_node_id(name) for name in round.set_aside]
        self.outside_schema = round.basis.get("outside_schema", self.outside_schema)
        suspects = round.suspects or {}
        senders = round.list_senders()
        weighted = {round.get_node_id(name) for name in senders if round.weights.get(name) != 0}
        for name in dict.fromkeys([*senders, *suspects]):
            node = round.get_node_id(name)
            if node in self.suspects:
                if round.suspects is not None:
                    self.suspects[node].is_cleared = name not in suspects
                continue
            trace = self.traces.setdefault(node, _Trace(round.number, is_weightless=self.first_round == 1))
            if trace.is_weightless:
                trace.first_round = round.number
                trace.is_weightless = node not in weighted
            if name in suspects:
                clean_round = trace.estimate_clean_round(is_complete=self.first_round == 1)
                self.suspects[node] = Suspect(name, round.number, clean_round)
                del self.traces[node]
            else:
                trace.add_round(round.number, name in round.unusual)
        for node, suspect in self.suspects.items():
            if suspect.clean_round == round.number - 1 and round.weights and node not in weighted:
                suspect.clean_round = round.number

    def add_members(
        self, number: int, names: Mapping[str, str], counted: Collection[str], reported_ids: Mapping[str, str]
    ) -> None:
        """Record the nodes of a round, and those of them whose update, buffers or validation loss it has used."""
        self.members_since = self.members_since or number
        for node, name in names.items():
            member = self.members.setdefault(node, Member(name, number, number))
            member.name = name
            member.last_round = number
            member.reported_id = reported_ids.get(node, member.reported_id)
            if node in counted and member.counted_round is None:
                member.counted_round = number

    def select_current(self) -> dict[str, Suspect]:
        """Return the suspects that were not cleared."""
        return {node: suspect for node, suspect in self.suspects.items() if not suspect.is_cleared}

    def select_involved(self, number: int) -> dict[str, Suspect]:
        """Return the current suspects whose faulty updates may be in the model after this round."""
        current = self.select_current()
        return {node: suspect for node, suspect in current.items() if (suspect.clean_round or 0) < number}

    def list_exclusions(self) -> list[str]:
        """Return the ids for `exclude_nodes`: those that it has already, and the current suspects."""
        return list(dict.fromkeys([*self.excluded, *self.select_current()]))


def find_common_clean_round(suspects: Iterable[Suspect]) -> int | None:
    """Return the last round before any of these suspects began to stand out; None if that is not known."""
    numbers: list[Any] = [suspect.clean_round for suspect in suspects]
    return None if None in numbers else min(numbers, default=None)
