"""One entry for each participant that stood out: what was seen, and what happened to its updates."""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from byzflow.upgrade.states import restore_state
from byzflow.verdicts.evaluations import is_notable
from byzflow.verdicts.evidence import PREVALENCE, Source
from byzflow.verdicts.protection import has_credible_loss
from byzflow.verdicts.rounds import MAX_IGNORED_SHARE, MIN_SHARE_ROUNDS, Round

KINDS = ("suspect", "rejected", "failed", "served badly", "low share", "unusual", "missing")  # the gravest first
SUSPECT, REJECTED, FAILED, SERVED_BADLY, LOW_SHARE, UNUSUAL, MISSING = KINDS
MIN_EXCLUDED_SHARE = 0.25
MAX_SOURCES = 2
MIN_CALM_ROUNDS = 2
FILTER, SIZE, PAUSE, CLIPPED = "filter", "size", "pause", "clipped"
LARGE_SITE = "Its size may explain that"


@dataclass(frozen=True)
class Entry:
    """All findings on a participant, under the gravest `kind`. Each text may be empty."""

    participant: str
    kind: str
    updates: str
    reason: str = ""
    assessment: str = ""
    claim: str = ""
    """What a client without a name reports of itself."""
    summary: str = ""
    """The rounds without its update, and the strongest evidence."""
    causes: Sequence[str] = ()
    """FILTER if a filter's decision is evidence; SIZE, PAUSE or CLIPPED if size, zeros or new data may explain that."""

    __setstate__ = restore_state

    def format_participant(self) -> str:
        return f"{self.participant} (self-reported: {self.claim})" if self.claim else self.participant

    def format_line(self) -> str:
        summary = self.summary or join_sentences(self.updates, self.reason, self.assessment)
        return f"{self.kind}: {self.format_participant()}: {summary}"


def join_sentences(updates: str, reason: str, assessment: str) -> str:
    if updates and reason:  # it may be a plugin's text, which keeps its case
        reason = f"Evidence: {reason}"
    first, *others = [text for text in (updates, reason, assessment) if text] or [""]
    sentences = ". ".join([first, *map(capitalize, others)])
    return f"{sentences}." if others else sentences


@dataclass(slots=True)
class Usage:
    """What happened to the valid updates of a participant."""

    rounds: int = 0
    lost: int = 0
    """The further rounds in which it was rejected, failed or was missing."""
    weighed: int = 0
    """The rounds whose weights are known."""
    unused: int = 0
    dropped: int = 0
    """Those of the unused rounds in which a validated step was taken."""
    excluded: int = 0
    first_exclusion: int = 0
    last_exclusion: int = 0
    exclusion: str = ""
    """The last reason."""
    is_filtered: bool = False
    """Whether a filter gave that reason."""
    is_excluded: bool = False
    has_returned: bool = False
    is_copy: bool = False
    """Whether it was last suspect for equal updates."""
    loss: float = 0.0
    median_loss: float = 0.0
    unusual: int = 0
    fact: str = ""
    """The last one that made it unusual."""
    explained: int = 0
    """The rounds in which another prevalence could explain its direction."""
    last_problem: int = 0
    """The last round in which it stood out, failed or was rejected."""
    calm_rounds: int = 0
    longest_pause: int = 0
    """These two count its rounds since that problem, and between two problems."""

    def is_often(self, rounds: int) -> bool:
        return rounds >= max(MIN_SHARE_ROUNDS, MIN_EXCLUDED_SHARE * self.rounds)

    def add_problem(self, number: int) -> None:
        if self.last_problem:
            self.longest_pause = max(self.longest_pause, self.calm_rounds)
        self.last_problem = number
        self.calm_rounds = 0

    def describe(self, low_share: tuple[float, int] | None) -> str:
        measured = format_rounds(self.weighed)
        if self.weighed < self.rounds:
            measured = f"the {measured} that recorded this (it took part in {self.rounds:,})"
        parts = []
        if self.unused:
            parts.append(f"not used in {self.unused:,} of {measured}")
        if low_share and 2 * self.unused < self.weighed:
            parts.append(f"{low_share[0]:.0%} of its usual share in {low_share[1]} measured rounds")
        if self.weighed and not parts:
            parts.append(f"used in {self.weighed:,} of {measured}")
        return ", ".join(parts)

    def summarize(self, total: int, low_share: tuple[float, int] | None) -> str:
        """Return in how many of all rounds its update was kept out, or else how much it was used."""
        kept_out = self.unused + self.lost
        if low_share and 2 * self.unused < self.weighed:
            return f"{low_share[0]:.0%} of its usual share in {low_share[1]:,} of {format_rounds(total)}"
        if not kept_out and not self.weighed:
            return ""
        verb = "not used" if kept_out else "used"
        bound = "at least " if self.weighed < self.rounds else ""
        text = f"{verb} in {bound}{kept_out or self.weighed:,} of {format_rounds(total)}"
        asked = self.rounds + self.lost
        return f"{text} (asked in {asked:,})" if asked < total else text

    def describe_cause(self) -> str:
        if self.dropped > 2 * self.excluded:
            return "the validation loss was lower without its updates"
        return self.exclusion

    def describe_exclusion(self) -> str:
        if not self.excluded:
            return ""
        text = f"{'first excluded in' if self.has_returned else 'excluded from'} round {self.first_exclusion}"
        return text if self.is_excluded else f"{text}, readmitted after round {self.last_exclusion}"

    def describe_loss(self) -> str:
        if not is_notable(self.loss, self.median_loss):
            return ""
        return f"training loss {self.loss:.3g}, others {self.median_loss:.3g}"

    def assess(self, kind: str, has_protection_failed: bool) -> str:
        """Return what speaks against a present fault, or ""."""
        has_recovered = self.calm_rounds >= MIN_CALM_ROUNDS + self.longest_pause
        if kind in (SUSPECT, REJECTED, FAILED) and has_recovered and not has_protection_failed:
            caveat = ", but evidence can also fade: confirm the repair" if kind == SUSPECT else ""
            return f"It appears to have recovered after round {self.last_problem}{caveat}"
        if kind == SUSPECT and self.is_copy:
            return "One of them may be honest, and the others copy it or share its data"
        if kind in (LOW_SHARE, UNUSUAL) and self.explained:
            return "The cause may be another prevalence of the classes, or wrong labels"
        return "It may be honest, with other inputs or labels" if kind == SERVED_BADLY else ""


def collect_usages(rounds: Sequence[Round]) -> Mapping[str, Usage]:
    """Return the usage of each participant. An unknown one has an empty usage."""
    usages = defaultdict[str, Usage](Usage)
    accused: set[str] = set()
    for round in rounds:
        accused.update(round.suspects or ())
        shares = round.compute_shares() if accused else {}
        median_loss = median(round.losses.values() or [math.nan])
        is_validated = has_credible_loss(round.basis) and not round.is_idle
        for name in (*round.rejected, *round.failed):
            usages[name].add_problem(round.number)
        for name in {*round.rejected, *round.failed, *round.missing}:
            usages[name].lost += 1
        for name in round.list_senders():
            usage = usages[name]
            usage.rounds += 1
            usage.loss = round.losses.get(name, math.nan)
            usage.median_loss = median_loss
            usage.is_excluded = name in round.exclusions
            if name in (round.suspects or ()):
                usage.is_copy = round.sources.get(name) == Source.COPY
            if name in round.unusual:
                usage.unusual += 1
                usage.fact = round.unusual[name]
                usage.explained += round.sources.get(name) == PREVALENCE
            has_relapsed = usage.last_problem and (usage.is_excluded or name in round.unusual)
            is_still_ignored = name in accused and shares.get(name, 1.0) < MAX_IGNORED_SHARE
            if has_relapsed or is_still_ignored or name in (round.suspects or ()):
                usage.add_problem(round.number)
            else:
                usage.calm_rounds += 1
            if usage.is_excluded:
                usage.excluded += 1
                usage.first_exclusion = usage.first_exclusion or round.number
                usage.last_exclusion = round.number
                usage.exclusion = round.exclusions[name]
                usage.is_filtered = name in round.filtered
            elif usage.excluded:
                usage.has_returned = True
            if name in round.weights and not round.solver:
                usage.weighed += 1
                usage.unused += round.weights[name] == 0
                usage.dropped += is_validated and round.weights[name] == 0
    return usages


def collect_accusations(rounds: Sequence[Round]) -> dict[str, list[str]]:
    """Return the latest evidence against each suspect, from the two sources that accused it in most rounds."""
    counts = defaultdict[str, Counter[str]](Counter)
    texts = {}
    sources: dict[str, str] = {}
    for round in rounds:
        sources |= round.sources
        for name, text in (round.suspects or {}).items():
            counts[name].pop("", None)  # the source is unknown until it has sent an update in this run
            counts[name][sources.get(name, "")] += 1
            texts[name, sources.get(name, "")] = text
    return {name: [texts[name, source] for source, _ in counts[name].most_common(MAX_SOURCES)] for name in counts}


def collect_claims(rounds: Sequence[Round]) -> dict[str, str]:
    """Return what tells each Flower client without a name from the others, by its own latest report."""
    claims: dict[str, str] = {}
    for round in rounds:
        claims |= {name: format_examples(count) for name, count in round.examples.items()}
        claims |= round.claims
    counts = Counter(claims.values())
    for name, claim in claims.items():
        if counts[claim] > 1:
            claims[name] = f"{claim}, like {counts[claim] - 1:,} more"
    return {name: claim for name, claim in claims.items() if name.removeprefix("node ").isdecimal()}


def format_examples(count: float) -> str:
    return f"{count:.12g} examples"


def is_size_claim(claim: str) -> bool:
    """Return whether a claim is only a number of examples. Audits store any other as KEY=VALUE."""
    return bool(claim) and "=" not in claim


def capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def format_rounds(count: int) -> str:
    return f"{count:,} {'round' if count == 1 else 'rounds'}"
