"""The verdict of a run: the participants that stood out, the evidence, and the next step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import product
from typing import Any

from byzflow.common.name_lists import join_names
from byzflow.errors import sanitize_line
from byzflow.verdicts.evaluations import collect_last_evaluations, describe_poor_evaluations
from byzflow.verdicts.recovery import describe_recovery
from byzflow.verdicts.rounds import LOSS_EVIDENCE, MAX_NAMES, MIN_COMPARED_ROUNDS, WRONG_LOSS, Round, find_low_shares
from byzflow.verdicts.training import describe_badly_served, judge_training, select_kept_rounds

MAX_LINES = 10
MAX_LINE_CHARS = 600
KINDS = ("suspect", "rejected", "failed", "missing", "low share", "served badly", "unusual")
SUSPECT, REJECTED, FAILED, MISSING, LOW_SHARE, SERVED_BADLY, UNUSUAL = KINDS
OTHER_DATA = "byzflow cannot tell an attacker from an honest participant with other data"
CHECK_SUSPECTS = f"{OTHER_DATA}. Next: check the data and the code of each suspect"
ADVICE = {
    SUSPECT: f"{CHECK_SUSPECTS}, and remove it if they are wrong.",
    LOW_SHARE: f"{OTHER_DATA}, and the model may serve a participant with a low share badly. "
    "Next: check its labels and units, and test the model on its data.",
    SERVED_BADLY: f"{OTHER_DATA}. Next: check its labels and units, and do not use the model there until then.",
    UNUSUAL: "Honest participants are often unusual. Next: if you did not expect it, check the labels and the code.",
}
ADVICE_BESIDE_SUSPECTS = {
    LOW_SHARE: "Also test the model on the data of each other participant with a low share.",
    SERVED_BADLY: "Where the model serves badly, check the labels and units, and do not use it until then.",
}
EXCLUDE = "If it is faulty, exclude it with exclude_nodes."
REMOVE = "If it is faulty, exclude it from the run."
OR_TRUST = "If it is fine, trust it with trusted_nodes; a trusted node can destroy the model."
OR_VALIDATE = (
    "If it is fine, validate on its data too: about 30 of 200 samples, or through ClientLoss in Flower. "
    "Failing that, trust it with trusted_nodes; a trusted node can destroy the model."
)


@dataclass(frozen=True)
class Finding:
    """The evidence about one participant.

    `kind` is "suspect", "rejected", "failed", "missing", "low share", "served badly" or "unusual".
    """

    participant: str
    kind: str
    evidence: str


@dataclass(frozen=True)
class Verdict:
    """The summary of a run: suspect participants, evidence and next steps. `print` shows it in ten lines at most.

    Attributes
    ----------
    first_round, last_round : the rounds that it covers.
    unit : "round", or "step" if these are steps of an optimizer.
    participants : their number; None if it is not known.
    findings : a `Finding` for each participant and kind. The suspects come first.
    is_compared : whether the run has enough evidence from comparing updates. If not, nobody can be suspect.
    advice : the next step for the findings, or "".
    training : a sentence for each state that holds: "diverged", "constant", "missed class", "improving", "idle"
        (rounds without a step), "simulated" (attackers), and "earlier runs" (in the same file).
        "unchanged" tells that no round changed the model, and "data" that a fault moves over the ranks.
        "validation" reports a `server_loss` that was wrong or unavailable.
        "clipped" counts the clipped gradients of each rank, and "replays" what `replay_every` has compared.
        "no gradient" counts the steps that a rank missed without a fault.
        "ended early" has the error or the signal that ended a training of ranks.
        "recovery" has the commands that remove the suspects, and "recovered" the steps that were taken.
    rarely_compared : the number of participants that took part in too few rounds to be suspect, as with sampling.

    `make_verdict` returns the verdict of a run.

    >>> import byzflow
    >>> print(byzflow.Verdict(first_round=1, last_round=10, participants=5))
    Verdict of rounds 1 to 10: none of 5 participants stood out. A stealthy attacker can go undetected.
    """

    first_round: int
    last_round: int
    participants: int | None
    findings: tuple[Finding, ...] = ()
    is_compared: bool = True
    advice: str = ""
    training: Mapping[str, str] = field(default_factory=dict)
    unit: str = "round"
    rarely_compared: int = 0

    @property
    def suspects(self) -> list[str]:
        """The participants that were suspect at some time."""
        return list(dict.fromkeys(finding.participant for finding in self.findings if finding.kind == SUSPECT))

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict as plain data for JSON, with its `suspects` and its `lines`."""
        return {**asdict(self), "suspects": self.suspects, "lines": self.lines()}

    def lines(self) -> list[str]:
        """Return ten lines at most. Findings without room share a line, which has their names."""
        ending = list(self.training.values())
        if self.advice:
            ending.insert(0, self.advice)
        groups = _group_by_kind(self.findings)
        room = MAX_LINES - 1 - len(ending)  # for the findings, after the headline
        lines = [self._format_headline()]
        for index, group in enumerate(groups):
            fair_share = max(1, room // len(groups))
            reserved_lines = sum(min(len(later), fair_share) for later in groups[index + 1 :])  # for later kinds
            used_lines = len(lines) - 1  # without the headline
            free_lines = room - used_lines - reserved_lines
            lines += _format_findings(group, max(1, free_lines))
        return [sanitize_line(line, MAX_LINE_CHARS) for line in (*lines, *ending)][:MAX_LINES]

    def __str__(self) -> str:
        return "\n".join(self.lines())

    def _format_headline(self) -> str:
        if self.last_round > self.first_round:
            start = f"Verdict of {self.unit}s {self.first_round} to {self.last_round}:"
        else:
            start = f"Verdict of {self.unit} {self.last_round}:"
        noun = "ranks" if self.unit == "step" else "participants"
        total = f"the {noun}" if self.participants is None else f"{self.participants:,} {noun}"
        if "ended early" in self.training:
            start += " the run ended early, and"
        count = len({finding.participant for finding in self.findings})
        if count:
            headline = f"{start} {count:,} of {total} stood out."
        elif "ended early" in self.training:
            headline = f"{start} the evidence points to none of {total}."
        elif "data" in self.training:
            headline = f"{start} the run had a problem, but the evidence points to none of {total}."
        elif self.is_compared:
            headline = f"{start} none of {total} stood out. A stealthy attacker can go undetected."
        else:
            headline = f"{start} none of {total} was rejected or missing."
        if not self.is_compared:
            return f"{headline} {self._explain_lack_of_suspects()}, so attackers may be missed."
        rare = f" {self.rarely_compared:,} took part in fewer than {MIN_COMPARED_ROUNDS} rounds, too few to be suspect."
        return headline + rare if self.rarely_compared else headline

    def _explain_lack_of_suspects(self) -> str:
        """Return why nobody can be suspect. The aggregator may still have compared updates, and excluded a sender."""
        if self.unit == "step":
            return "Updates were not compared"
        if self.last_round < MIN_COMPARED_ROUNDS or self.rarely_compared:
            return f"A participant needs {MIN_COMPARED_ROUNDS} rounds to become suspect"
        return "This run kept no evidence on suspects"


def _group_by_kind(findings: Sequence[Finding]) -> list[list[Finding]]:
    """Return the findings of each kind that occurs, in the order of KINDS."""
    groups = []
    for kind in KINDS:
        group = [finding for finding in findings if finding.kind == kind]
        if group:
            groups.append(group)
    return groups


def _format_findings(findings: Sequence[Finding], max_lines: int) -> list[str]:
    """Return lines for findings of one kind. The last line also names those without a line."""
    lines = [f"{finding.kind}: {finding.participant}: {finding.evidence}" for finding in findings[:max_lines]]
    others = [finding.participant for finding in findings[max_lines:]]
    if others:
        lines[-1] += f". Also {findings[0].kind}: {join_names(others, MAX_NAMES)}"
    return lines


def _choose_advice(findings: Sequence[Finding], decision: str) -> str:
    """Return the next step. A suspect's low share or bad results change nothing: the defence may have caused them.

    `decision` follows a check, in a run that can trust a participant.
    """
    suspects = {finding.participant for finding in findings if finding.kind == SUSPECT}
    kinds = {finding.kind for finding in findings if finding.participant not in suspects}
    kind = next((kind for kind in (SERVED_BADLY, LOW_SHARE, UNUSUAL) if kind in kinds), "")
    if suspects:
        check = f"{CHECK_SUSPECTS}." if decision else ADVICE[SUSPECT]
        return " ".join(filter(None, [check, ADVICE_BESIDE_SUSPECTS.get(kind), decision]))
    return f"{ADVICE[kind]} {decision}".rstrip() if kind else ""


def needs_attention(verdict: Verdict) -> bool:
    """Return whether a verdict is shown as a warning. An unusual participant alone is no reason."""
    return "validation" in verdict.training or any(finding.kind != UNUSUAL for finding in verdict.findings)


def split_weak_findings(verdict: Verdict, dropouts: Collection[str]) -> tuple[Verdict, list[str]]:
    """Return the verdict without the findings that honest participants often cause, and lines for those.

    `dropouts` are the participants that were missing only now and then.
    """

    def is_weak(finding: Finding) -> bool:
        if finding.kind == MISSING:
            return finding.participant in dropouts
        return finding.kind in (LOW_SHARE, UNUSUAL)

    strong = tuple(finding for finding in verdict.findings if not is_weak(finding))
    weak = list(filter(is_weak, verdict.findings))
    if not weak:
        return verdict, []
    decisions = map(" ".join, product((EXCLUDE, REMOVE), (OR_TRUST, OR_VALIDATE)))
    decision = next(filter(verdict.advice.endswith, decisions), "")
    advice = _choose_advice(strong, decision)
    lines = [line for group in _group_by_kind(weak) for line in _format_findings(group, MAX_NAMES)]
    return replace(verdict, findings=strong, advice=advice), [sanitize_line(line, MAX_LINE_CHARS) for line in lines]


def judge_rounds(rounds: Sequence[Round], earlier: Sequence[Round] = (), kept_round: int | None = None) -> Verdict:
    """Return the verdict of one round or more.

    `earlier` are the rounds before a resume. They give no findings, and count only for the state of the training and
    for `rarely_compared`.

    The model is judged as it was after `kept_round`, which its file holds; by default after the last round.
    """
    loss_problems = {round.number: round.validation for round in rounds if round.validation}
    wrong_loss = max((number for number, text in loss_problems.items() if text.startswith(WRONG_LOSS)), default=0)
    rounds = [_drop_loss_evidence(round) if round.number <= wrong_loss else round for round in rounds]
    low_shares = {
        name: f"{share:.0%} of its usual share in {count} measured rounds"
        for name, (share, count) in find_low_shares(rounds).items()
    }
    suspects = _describe_suspects(rounds)
    findings = []
    for name, evidence in suspects.items():
        if name in low_shares:
            evidence += f"; {low_shares[name]}"
        findings.append(Finding(name, SUSPECT, evidence))
    reasons = {kind: _describe_reasons(rounds, kind) for kind in (REJECTED, FAILED, MISSING)}
    for name, departure in _describe_departures(rounds).items():
        reason = reasons[MISSING].get(name)
        reasons[MISSING][name] = f"{reason}; {departure}" if reason else departure
    findings += [Finding(name, kind, reason) for kind in reasons for name, reason in reasons[kind].items()]
    findings += [Finding(name, LOW_SHARE, evidence) for name, evidence in low_shares.items() if name not in suspects]
    badly_served = describe_badly_served(select_kept_rounds(rounds, kept_round)) | describe_poor_evaluations(rounds)
    findings += [Finding(name, SERVED_BADLY, evidence) for name, evidence in badly_served.items()]
    unusual = {name: fact for name, fact in rounds[-1].unusual.items() if name not in suspects}
    findings += [Finding(name, UNUSUAL, fact) for name, fact in unusual.items()]
    evaluations = collect_last_evaluations(rounds)
    for place, finding in enumerate(findings):
        if finding.participant in evaluations and finding.kind != SERVED_BADLY:
            evidence = f"{finding.evidence}; {evaluations[finding.participant].describe()}"
            findings[place] = replace(finding, evidence=evidence)
    attackers = list(dict.fromkeys(name for round in rounds for name in round.attackers))
    named = {finding.participant for finding in findings}
    training = judge_training([*earlier, *rounds], bool(suspects or attackers), kept_round)
    problems = [round.problem for round in rounds if round.problem]
    if problems:
        training["idle"] = f"The model did not change in {_format_count(len(problems))}: {problems[-1]}"
    if loss_problems:
        counts = Counter(reversed(loss_problems.values()))
        texts = [loss_problems[wrong_loss]] if wrong_loss else counts
        training["validation"] = " ".join(f"In {counts[text]:,} of {len(rounds):,} rounds, {text}" for text in texts)
    training |= describe_recovery(rounds)
    if attackers:
        unnamed = join_names((name for name in attackers if name not in named), MAX_NAMES)
        outcome = f"Not reported: {unnamed}." if unnamed else "All were reported."
        training["simulated"] = f"Simulated attackers: {join_names(attackers, MAX_NAMES)}. {outcome}"
    decision = ""
    if rounds[-1].trusted is not None:
        if_faulty = EXCLUDE if rounds[-1].server else REMOVE
        if_fine = OR_TRUST if rounds[-1].validation is None else OR_VALIDATE
        decision = f"{if_faulty} {if_fine}"
    return Verdict(
        first_round=rounds[0].number,
        last_round=rounds[-1].number,
        participants=_count_participants(rounds, named),
        findings=tuple(findings),
        is_compared=any(round.suspects is not None for round in rounds),
        advice=_choose_advice(findings, decision),
        training=training,
        rarely_compared=_count_rarely_compared([*earlier, *rounds], named),
    )


def _drop_loss_evidence(round: Round) -> Round:
    """Return a round without the findings and the weights that a wrong `server_loss` has caused."""
    suspects = round.suspects and {name: text for name, text in round.suspects.items() if LOSS_EVIDENCE not in text}
    unusual = {name: text for name, text in round.unusual.items() if LOSS_EVIDENCE not in text}
    return replace(round, suspects=suspects, unusual=unusual, weights={})


def _describe_reasons(rounds: Sequence[Round], kind: str) -> dict[str, str]:
    """Return the last reason and the number of rounds of each participant of this kind, the most frequent first."""
    reasons = {name: reason for round in rounds for name, reason in getattr(round, kind).items()}
    counts = Counter(name for round in rounds for name in getattr(round, kind))
    return {name: f"{reasons[name]} ({_format_count(count)})" for name, count in counts.most_common()}


def _describe_departures(rounds: Sequence[Round]) -> dict[str, str]:
    """Return for each participant that left a text on its last departure, and on its return if it came back."""
    texts: dict[str, str] = {}
    away: set[str] = set()
    for round in rounds:
        texts |= dict.fromkeys(round.departed, f"it left before round {round.number}")
        away.update(round.departed)
        for name in away.intersection(round.participants):
            texts[name] += f", and took part again in round {round.number}"
            away.remove(name)
    return texts


def _count_rarely_compared(rounds: Sequence[Round], named: set[str]) -> int:
    """Return how many participants without a finding took part in too few rounds to be suspect.

    `named` are those with a finding. In a run that is itself too short, only those count that missed a round.
    """
    counts = Counter(name for round in rounds for name in round.participants if name not in named)
    return sum(count < min(MIN_COMPARED_ROUNDS, len(rounds)) for count in counts.values())


def _count_participants(rounds: Sequence[Round], named: set[str]) -> int | None:
    """Return the number of distinct participants in all rounds, with those in `named`; None if it is not known.

    It is not known if the rounds list only rejected, missing and failed ones, as Flower's do with `audit=False`.
    """
    if all(set(round.participants) <= {*round.rejected, *round.missing, *round.failed} for round in rounds):
        return None
    return len(named.union(*(round.participants for round in rounds)))


def _describe_suspects(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the last evidence and the rounds of each suspect. Those that were suspect longest come first."""
    numbers: dict[str, list[int]] = {}
    evidence: dict[str, str] = {}
    for round in rounds:
        evidence |= round.suspects or {}
        for name in round.suspects or ():
            numbers.setdefault(name, []).append(round.number)
    texts = {}
    places = {round.number: place for place, round in enumerate(rounds)}
    for name, suspect_rounds in sorted(numbers.items(), key=lambda item: -len(item[1])):
        first = suspect_rounds[0]
        last = suspect_rounds[-1]
        span = f"since round {first}" if last == rounds[-1].number else f"from round {first} to {last}"
        has_gaps = len(suspect_rounds) < places[last] - places[first] + 1
        if has_gaps:
            span = f"in {len(suspect_rounds)} rounds {span}"
        texts[name] = f"{evidence[name]}, {span}"
    return texts


def _format_count(rounds: int) -> str:
    return f"{rounds:,} {'round' if rounds == 1 else 'rounds'}"
