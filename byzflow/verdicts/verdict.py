"""The verdict of a run: the participants that stood out, the evidence, and the next step."""

import copyreg
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from byzflow.common.text.name_lists import join_names
from byzflow.errors import sanitize_line
from byzflow.records.tables import SharedTable
from byzflow.verdicts import costs, protection
from byzflow.verdicts.clipped_sites import advise_on_trust, find_clipped_sites
from byzflow.verdicts.evaluations import find_score_gaps, list_site_scores
from byzflow.verdicts.evidence import infer_source, is_credible
from byzflow.verdicts.findings import UNDECIDED, join_texts, judge_participants
from byzflow.verdicts.hosts import PEER
from byzflow.verdicts.identities import join_reported_ids
from byzflow.verdicts.pace import describe_stragglers
from byzflow.verdicts.participants import (
    CLIPPED,
    FILTER,
    KINDS,
    MISSING,
    PAUSE,
    SERVED_BADLY,
    SIZE,
    Entry,
    capitalize,
    is_size_claim,
)
from byzflow.verdicts.participants import LOW_SHARE as LOW_SHARE
from byzflow.verdicts.participants import REJECTED as REJECTED
from byzflow.verdicts.participants import SUSPECT as SUSPECT
from byzflow.verdicts.participants import UNUSUAL as UNUSUAL
from byzflow.verdicts.recovery import describe_recovery
from byzflow.verdicts.rounds import MAX_NAMES, MIN_COMPARED_ROUNDS, NODE, Round, apply_latest_names
from byzflow.verdicts.suspect_history import MIN_MARGIN_ROUNDS, SuspectHistory
from byzflow.verdicts.training import judge_training
from byzflow.verdicts.upgrade import upgrade_entry

MAX_LINES = 10
MAX_LINE_CHARS = 600
MIN_SHARING_PARTICIPANTS = 3  # fewer are not compared
WEAK_EVIDENCE = "A low share or an unusual update is weak evidence, which honest participants often cause too."
BLIND_SPOTS = "A backdoor or one mislabelled class can pass unnoticed."
NO_AGREEMENT = "The updates differ so much that, without validation data, even a plain fault can hide."
# This is for ranks, whose entries have no assessment.
ADVICE = {
    LOW_SHARE: "byzflow cannot tell an attacker from an honest participant with other data, and the model may serve a "
    "participant with a low share badly. Next: check its labels and units, and test the model on its data.",
}
NEXT_STEPS = {
    SUSPECT: "ask each suspect to check its labels, units and training code, since unusual data can look the same",
    FILTER: "before you remove the filter, check the dropped participants' data for a backdoor's trigger",
    SERVED_BADLY: "check the labels and units of each site that the model serves badly, before you use it there",
    REJECTED: "fix the reported cause of each rejection, since the model learns nothing from a rejected update",
    **dict.fromkeys(UNDECIDED, "check the labels, class shares and code of those that stood out, and test the model"),
    PAUSE: "unless the sites with zero updates stop their training early, ask them why it has stopped",
}
SHARED_CAUSES = (
    "Most participants stood out, so look first for a cause that all share: client code that does not load the "
    "received model, a learning rate that is too high, unsuitable validation data, or strongly non-IID data."
)
SHARED_STEP = (
    "rule out the shared causes, and only then check the labels and units of measurement at single participants"
)
OWN_MODEL_STEP = "As several stood out, also check that the client code loads the received model before it trains."
NAMING_STEP = 'Node numbers are the server\'s. To see your own, let each client report a metric "client-id".'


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
        "units" has the sites whose column summaries widen a scale, as another unit does.
        "validation" reports a `server_loss` that was wrong, unsuitable or unavailable.
        "protection" reports more suspects than f in a round, or a validation loss above twice its first value.
        "few replies" reports rounds without a majority or with short steps, and "large sites" those that were clipped.
        "clipped sites" has the settings that trust or exclude the sites that were clipped from their first round on.
        "unlearned arrays" has the senders that change arrays outside `heads` which too few others train.
        "outvoted" counts the sampled rounds in which half of the updates were dropped, and "unequal sizes" reports
        equal weights for very unequal numbers of examples.
        "hung sites" has the clients for which rounds stopped waiting, and "late sites" those that miss the timeout.
        "delays" has the few clients or ranks that cost most time, and "slow sites" those that `grace` leaves out.
        "metric gaps" has the participants whose scores keep lying far from the others'. That makes none a suspect.
        "clipped" counts the clipped gradients of each rank, and "replays" what `replay_every` has compared.
        "no gradient" counts the steps that a rank missed without a fault.
        "replicas" reports copies of the model that still differ.
        "cut short" has the peers that still trained at the end, and "partition" missing ones that may have gone on.
        "ended early" has the error or the signal that ended a training of ranks.
        "recovery" has the commands that remove the suspects, and "recovered" the steps that were taken.
    rarely_compared : the number of participants that took part in too few rounds to be suspect, as with sampling.
    entries : all findings on a participant in one entry, as the page shows them. The log has only its `summary`.
    checks : the course of the validation loss, or why little could be checked; or "".
    scores : a dict for each "metric" and "site", whose "first", "lowest", "highest" and "last" have a "round" and a
        "value". "is_far" marks a score far from the other sites'. All are self-reported.

    `make_verdict` returns the verdict of a run.

    >>> import byzflow
    >>> print(byzflow.Verdict(first_round=1, last_round=10, participants=5))
    Verdict of rounds 1 to 10: none of 5 participants stood out. A backdoor or one mislabelled class can pass unnoticed.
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
    entries: tuple[Entry, ...] = field(default=(), repr=False, compare=False)
    checks: str = field(default="", compare=False)
    scores: Sequence[Mapping[str, Any]] = field(default=(), repr=False, compare=False)

    def __post_init__(self) -> None:
        """Accept findings and entries as `as_dict` gives them."""
        findings: Sequence[Any] = self.findings
        if findings and isinstance(findings[0], Mapping):
            object.__setattr__(self, "findings", tuple(Finding(**finding) for finding in findings))
        entries: Sequence[Any] = self.entries
        if entries and isinstance(entries[0], Mapping):
            object.__setattr__(self, "entries", tuple(Entry(**upgrade_entry(entry)) for entry in entries))

    @property
    def suspects(self) -> list[str]:
        """The participants that were suspect at some time."""
        return list(dict.fromkeys(finding.participant for finding in self.findings if finding.kind == SUSPECT))

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict as plain data for JSON, with its `suspects` and its `lines`."""
        return {**asdict(self), "suspects": self.suspects, "lines": self.lines()}

    def lines(self) -> list[str]:
        """Return ten lines at most. Findings without room share a line, which has their names."""
        lines, entries, ending = split_verdict(self)
        groups = [group for kind in KINDS if (group := [entry for entry in entries if entry.kind == kind])]
        num_opening = len(lines)
        room = MAX_LINES - num_opening - len(ending)
        for index, group in enumerate(groups):
            fair_share = max(1, room // len(groups))
            reserved_lines = sum(min(len(later), fair_share) for later in groups[index + 1 :])  # for later kinds
            used_lines = len(lines) - num_opening
            free_lines = room - used_lines - reserved_lines
            lines += _format_entries(group, max(1, free_lines))
        return [sanitize_line(line, MAX_LINE_CHARS) for line in (*lines, *ending)][:MAX_LINES]

    def __str__(self) -> str:
        return "\n".join(self.lines())

    @property
    def _opening_states(self) -> tuple[str, ...]:
        """The states that begin a verdict as warnings. Ranks skip steps routinely, as when a loss scale falls."""
        return ("protection",) if self.unit == "step" else ("protection", *costs.STATES)

    @property
    def _may_have_shared_cause(self) -> bool:
        """Whether the updates of most participants stood out. Simulated attackers explain that themselves."""
        if self.unit == "step" or self.participants is None or "simulated" in self.training:
            return False
        names = {finding.participant for finding in self.findings if finding.kind in (SUSPECT, *UNDECIDED)}
        names -= {entry.participant for entry in self.entries if SIZE in entry.causes or PAUSE in entry.causes}
        return 2 * len(names) > self.participants >= MIN_SHARING_PARTICIPANTS

    def _format_opening(self) -> list[str]:
        is_training = self.unit == "step" and self.participants is not None
        offset = 1 if is_training else 0  # Lightning and the log count steps from 0
        if self.last_round > self.first_round:
            start = f"Verdict of {self.unit}s {self.first_round - offset} to {self.last_round - offset}:"
        else:
            start = f"Verdict of {self.unit} {max(self.last_round - offset, 0)}:"
        if "ended early" in self.training:
            start += " the run ended early, and"
        summary = join_texts(" ", self._count_findings(), self.checks, *self._list_limits())
        warnings = [self.training[state] for state in self._opening_states if state in self.training]
        if self._may_have_shared_cause:
            warnings.insert(0, SHARED_CAUSES)
        if warnings:
            return [f"{start} {warnings[0]}", *warnings[1:], capitalize(summary)]
        return [f"{start} {summary}"]

    def _count_findings(self) -> str:
        noun = "ranks" if self.unit == "step" else "participants"
        total = f"the {noun}" if self.participants is None else f"{self.participants:,} {noun}"
        count = len({finding.participant for finding in self.findings})
        if count:
            return f"{count:,} of {total} stood out."
        if "ended early" in self.training:
            return f"the evidence points to none of {total}."
        if "data" in self.training:
            return f"the run had a problem, but the evidence points to none of {total}."
        if not self.is_compared:
            return f"none of {total} was rejected or missing."
        if self.unit == "step":
            return f"none of {total} stood out. A stealthy attacker can go undetected."
        return f"none of {total} stood out."

    def _list_limits(self) -> list[str]:
        """Return what the findings cannot show."""
        if not self.is_compared:
            return [f"{self._explain_lack_of_suspects()}, so attackers may be missed."]
        limits = []
        if self.rarely_compared:
            count = self.rarely_compared
            limits.append(f"{count:,} took part in fewer than {MIN_COMPARED_ROUNDS} rounds, too few to be suspect.")
        if any(entry.kind in UNDECIDED and FILTER not in entry.causes for entry in self.entries):
            limits.append(WEAK_EVIDENCE)
        return limits if self.unit == "step" else [*limits, BLIND_SPOTS]

    def _explain_lack_of_suspects(self) -> str:
        """Return why nobody can be suspect. The aggregator may still have compared updates, and excluded a sender."""
        if self.unit == "step":
            return "Updates were not compared"
        if self.last_round < MIN_COMPARED_ROUNDS or self.rarely_compared:
            return f"A participant needs {MIN_COMPARED_ROUNDS} rounds to become suspect"
        return "This run kept no evidence on suspects"

    @classmethod
    def _unpickle_table(cls, parts: Sequence[Mapping[Any, Any]], size: int) -> SharedTable:
        """Pickles name this method in place of a private class, so its name must not change."""
        return SharedTable.from_parts(parts, size)


copyreg.pickle(SharedTable, lambda table: (Verdict._unpickle_table, table.get_parts()))


def split_verdict(verdict: Verdict) -> tuple[list[str], Sequence[Entry], list[str]]:
    """Return the first lines, the entries and the last lines, as both the log and the page show them."""
    entries: Sequence[Entry] = verdict.entries
    if {entry.participant for entry in entries} != {item.participant for item in verdict.findings}:  # as for ranks
        entries = [Entry(item.participant, item.kind, "", item.evidence) for item in verdict.findings]
    ending = [text for state, text in verdict.training.items() if state not in verdict._opening_states]
    if verdict.advice:
        ending.insert(0, verdict.advice)
    return verdict._format_opening(), entries, ending


def _format_entries(entries: Sequence[Entry], max_lines: int) -> list[str]:
    """Return lines for entries of one kind. The last line also names those without a line."""
    lines = [entry.format_line() for entry in entries[:max_lines]]
    others = [entry.format_participant() for entry in entries[max_lines:]]
    if others:
        rest = f". Also {entries[0].kind}: {join_names(others, MAX_NAMES)}"
        room = max(MAX_LINE_CHARS - len(rest), MAX_LINE_CHARS // 4)
        lines[-1] = sanitize_line(lines[-1].removesuffix("."), room) + rest
    return lines


def _choose_advice(findings: Sequence[Finding], entries: Sequence[Entry], last: Round) -> str:
    """Return the next step for the gravest finding."""
    explained = costs.find_large_sites(last) & last.find_large_norms() if last.examples else set()
    if paused := {entry.participant for entry in entries if PAUSE in entry.causes}:
        explained |= paused  # their zeros also move the aggregator's weights
        explained |= {entry.participant for entry in entries if entry.kind == LOW_SHARE and not entry.reason}
    kinds = {item.kind for item in findings if item.kind not in UNDECIDED or item.participant not in explained}
    kinds |= {cause for cause in (FILTER, PAUSE) if any(cause in entry.causes for entry in entries)}
    return next((f"Next: {step}." for kind, step in NEXT_STEPS.items() if kind in kinds), "")


def needs_attention(verdict: Verdict, dropouts: Collection[str] = ()) -> bool:
    """Return whether a verdict is shown as a warning. `dropouts` were missing only now and then."""
    for finding in verdict.findings:
        is_dropout = finding.kind == MISSING and finding.participant in dropouts
        if not is_dropout and finding.kind not in UNDECIDED:
            return True
    has_warning = any(state in verdict.training for state in ("validation", costs.UNLEARNED, *verdict._opening_states))
    return has_warning or verdict._may_have_shared_cause


def judge_rounds(rounds: Sequence[Round], earlier: Sequence[Round] = (), kept_round: int | None = None) -> Verdict:
    """Return the verdict of one round or more.

    `earlier` are the rounds before a resume. They give no findings, and count only for the state of the training and
    for `rarely_compared`.

    The model is judged as it was after `kept_round`, which its file holds; by default after the last round.
    """
    loss_problems = {round.number: round.validation for round in rounds if round.validation}
    wrong_loss = _find_wrong_loss(rounds)
    whole_run = apply_latest_names([*earlier, *rounds])
    by_node = withdraw_accusations(whole_run[len(earlier) :])  # for the advice that has node ids
    rounds = join_reported_ids(by_node)
    earlier = whole_run[: len(earlier)]
    failure = _describe_failure(rounds)
    evidence, entries = judge_participants(rounds, kept_round, bool(failure))
    findings = [Finding(name, kind, text) for kind in evidence for name, text in evidence[kind].items()]
    has_suspects = any(finding.kind == SUSPECT for finding in findings)
    attackers = list(dict.fromkeys(name for round in rounds for name in round.attackers))
    named = {finding.participant for finding in findings}
    training = judge_training([*earlier, *rounds], has_suspects or bool(attackers), kept_round)
    if failure:
        training["protection"] = failure
    training |= costs.describe_costs(by_node)
    if clipped := [entry.participant for entry in entries if CLIPPED in entry.causes]:
        sites = find_clipped_sites(rounds)
        training["clipped sites"] = advise_on_trust({name: sites[name] for name in clipped}, rounds)
    gaps = find_score_gaps(rounds)
    if remark := gaps.describe():
        training["metric gaps"] = remark
    if loss_problems:
        training["validation"] = _describe_loss_problems(loss_problems, wrong_loss, len(rounds))
    training |= describe_stragglers(by_node)
    training |= describe_recovery(by_node)
    if attackers:
        training["simulated"] = _describe_attackers(attackers, named)
    identical = protection.describe_identical(rounds[-1].basis)
    verdict = Verdict(
        first_round=rounds[0].number,
        last_round=rounds[-1].number,
        participants=_count_participants(rounds, named),
        findings=tuple(findings),
        is_compared=any(round.suspects is not None for round in rounds),
        advice=_choose_advice(findings, entries, rounds[-1]),
        training=training,
        rarely_compared=_count_rarely_compared([*earlier, *rounds], named),
        entries=tuple(entries),
        checks=join_texts(" ", identical, _describe_checks(rounds, has_suspects)),
        scores=tuple(list_site_scores(rounds, gaps)),
    )
    if verdict._may_have_shared_cause:
        return replace(verdict, advice=f"Next: {SHARED_STEP}.")
    if _may_train_own_models(verdict, rounds[-1]):
        verdict = replace(verdict, advice=join_texts(" ", verdict.advice, OWN_MODEL_STEP))
    if verdict.advice and is_size_claim(entries[0].claim):
        return replace(verdict, advice=f"{verdict.advice} {NAMING_STEP}")
    return verdict


def _may_train_own_models(verdict: Verdict, last: Round) -> bool:
    """Return whether several sites stood out weakly, as they do if each keeps training its own model."""
    is_loaded_by_byzflow = last.basis.get("host") == PEER.name or last.server == NODE
    if verdict.suspects or "simulated" in verdict.training or is_loaded_by_byzflow:
        return False
    names = {finding.participant for finding in verdict.findings if finding.kind in UNDECIDED}
    names -= {entry.participant for entry in verdict.entries if PAUSE in entry.causes}
    return len(names) > 1


def _find_wrong_loss(rounds: Sequence[Round]) -> int:
    """Return the last round in which `server_loss` failed its test, or 0."""
    return max((round.number for round in rounds if round.basis.get("doubt") == protection.WRONG), default=0)


def withdraw_accusations(rounds: Sequence[Round]) -> list[Round]:
    """Return the rounds without the findings of a loss that was doubted later, nor the weights of a wrong one.

    A site that its owner has checked and trusts by now loses its findings too.
    """
    trusted = set(rounds[-1].trusted or ()) if rounds else set()
    wrong_loss = _find_wrong_loss(rounds)
    last_doubt = max((round.number for round in rounds if round.basis.get("doubt")), default=0)
    sources: dict[str, str] = {}

    def select_credible(reasons: Mapping[str, str]) -> dict[str, str]:
        known = {name: sources.get(name) or infer_source(text) for name, text in reasons.items()}
        return {name: reasons[name] for name, source in known.items() if is_credible(source, is_loss_doubted=True)}

    revised = []
    for round in rounds:
        sources |= round.sources
        if round.number <= last_doubt:
            suspects = round.suspects and select_credible(round.suspects)
            round = replace(round, suspects=suspects, unusual=select_credible(round.unusual))
        if not trusted.isdisjoint([*(round.suspects or ()), *round.unusual]):
            suspects = round.suspects and {name: why for name, why in round.suspects.items() if name not in trusted}
            unusual = {name: fact for name, fact in round.unusual.items() if name not in trusted}
            round = replace(round, suspects=suspects, unusual=unusual)
        if round.number <= wrong_loss:
            round = replace(round, weights={}, exclusions={})
        revised.append(round)
    return revised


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


def _describe_failure(rounds: Sequence[Round]) -> str:
    """Return the round with the most suspects beyond f, or else a risen loss; or "".

    Evidence takes some rounds, so a final suspect counts since its fault began. That estimate has a margin, which a
    raised f covers too.
    """
    final = SuspectHistory.from_rounds(rounds).select_current().values()
    clean_rounds = {suspect.name: suspect.clean_round or 0 for suspect in final}
    most = 0
    failure = capitalize(protection.describe_loss_growth(rounds[-1].basis))
    for index, round in enumerate(rounds):
        senders = set(round.list_senders())
        faulty = {name for name in senders if clean_rounds.get(name, round.number) < round.number}
        count = len(faulty | senders.intersection(round.suspects or ()))
        following = (later.basis for later in rounds[index : index + MIN_MARGIN_ROUNDS + 1])
        if any(basis.get("is_raised") and basis.get("f", 0) >= count for basis in following):
            continue
        excess = protection.describe_excess(round.basis, count, len(round.participants))
        if excess and count > most:
            most = count
            failure = f"In round {round.number}, {excess}"
    return failure


def _describe_loss_problems(problems: dict[int, str], wrong_loss: int, num_rounds: int) -> str:
    """Return the problems of the validation loss, the latest first; only that of round `wrong_loss` if it has one."""
    counts = Counter(reversed(problems.values()))
    texts = [problems[wrong_loss]] if wrong_loss in problems else counts
    return " ".join(f"In {counts[text]:,} of {num_rounds:,} rounds, {text}" for text in texts)


def _describe_attackers(attackers: Sequence[str], named: set[str]) -> str:
    unnamed = join_names((name for name in attackers if name not in named), MAX_NAMES)
    outcome = f"Not reported: {unnamed}." if unnamed else "All were reported."
    return f"Simulated attackers: {join_names(attackers, MAX_NAMES)}. {outcome}"


def _describe_checks(rounds: Sequence[Round], has_suspects: bool) -> str:
    last = rounds[-1]
    complete = [round for round in rounds if not (round.lacks_majority or round.problem)]  # others repeat an old loss
    measured = [round for round in complete if "loss" in round.basis]
    if measured and protection.has_credible_loss(last.basis):
        losses = [last.basis["first_loss"], *(round.basis["loss"] for round in measured)]
        start = f"The validation loss was {losses[0]:.3g} at the start"
        last_step = next((round for round in reversed(rounds) if not round.is_idle), last)
        final = last_step.basis.get("next_loss")
        if final is None:  # as with a server's optimizer in Flower's older API
            return f"{start}, and {losses[-1]:.3g} before round {measured[-1].number}. Its final value is unknown."
        return f"{start}, {min(*losses, final):.3g} at its best, and {final:.3g} at the end."
    is_quiet = last.suspects is not None and not has_suspects
    return NO_AGREEMENT if is_quiet and last.basis.get("lacks_agreement") else ""
