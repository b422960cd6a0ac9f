"""The participants that stood out in a run, and the words for the evidence on each."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from byzflow.verdicts import costs
from byzflow.verdicts.clipped_sites import find_clipped_sites
from byzflow.verdicts.evaluations import collect_last_evaluations, describe_poor_evaluations
from byzflow.verdicts.evidence import DISAGREES, PAUSED, Source
from byzflow.verdicts.pace import find_late_sites
from byzflow.verdicts.participants import (
    CLIPPED,
    FAILED,
    FILTER,
    KINDS,
    LARGE_SITE,
    LOW_SHARE,
    MISSING,
    PAUSE,
    REJECTED,
    SERVED_BADLY,
    SIZE,
    SUSPECT,
    UNUSUAL,
    Entry,
    Usage,
    collect_accusations,
    collect_claims,
    collect_usages,
    format_rounds,
    join_sentences,
)
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS, NO_REPLY, Round, find_low_shares
from byzflow.verdicts.training import describe_badly_served, select_kept_rounds

UNDECIDED = (LOW_SHARE, UNUSUAL)
LATE_REPLY = "late reply"


def judge_participants(
    rounds: Sequence[Round], kept_round: int | None, has_protection_failed: bool
) -> tuple[dict[str, dict[str, str]], list[Entry]]:
    """Return the evidence by kind and participant, and an entry for each participant."""
    usages = collect_usages(rounds)
    low_shares = find_low_shares(rounds)
    evaluations = collect_last_evaluations(rounds)
    spans = _describe_suspicions(rounds)
    accusations = collect_accusations(rounds)
    sized_rounds = [round for round in rounds if round.examples or round.sizes]
    large = set[str]().union(*map(costs.find_large_sites, sized_rounds))
    suspects = {name: "; ".join(accusations[name]) for name in spans}
    by_kind = _collect_evidence(rounds, kept_round, usages, suspects, low_shares, large)

    entries = []
    clipped = {name for name, site in find_clipped_sites(rounds).items() if not site.is_explained_by_size(rounds[-1])}
    identities = collect_claims(rounds)
    for name in dict.fromkeys(name for kind in KINDS for name in by_kind[kind]):
        usage = usages[name]
        texts = {kind: by_kind[kind][name] for kind in KINDS if name in by_kind[kind]}
        if SERVED_BADLY in texts and usage.is_often(usage.dropped):  # the server's measurement comes before a score
            texts[SERVED_BADLY] = texts.pop(SERVED_BADLY)
        gravest = next(iter(texts))
        compared = [kind for kind in (SUSPECT, LOW_SHARE, UNUSUAL) if kind in texts]
        may_be_large_site = name in large and gravest in UNDECIDED

        assessment = usage.assess(gravest, has_protection_failed)
        caveat = assessment if gravest in (SUSPECT, REJECTED, FAILED) else ""
        causes = []
        if usage.is_filtered and usage.exclusion in texts.values():
            causes.append(FILTER)
        if gravest in UNDECIDED and PAUSED in texts.get(UNUSUAL, ""):
            causes.append(PAUSE)
        elif name in clipped and name not in suspects:
            causes.append(CLIPPED)
            caveat = "It has been clipped since its first round"
            assessment = join_texts(". ", assessment, caveat)
        elif may_be_large_site:
            causes.append(SIZE)
            caveat = LARGE_SITE
            assessment = join_texts(". ", caveat, assessment)
        use = claims = summary = ""
        if compared:
            strongest = accusations[name][0] if gravest == SUSPECT else next(filter(None, texts.values()), "")
            if gravest == LOW_SHARE and rounds[-1].sources.get(name) == Source.ZERO:
                strongest = texts.get(UNUSUAL, strongest)
            if gravest == SERVED_BADLY:
                strongest = join_texts("; ", next(filter(None, map(texts.get, compared)), ""), strongest)
            elif gravest in UNDECIDED:
                strongest = join_texts("; ", strongest, texts.get(SERVED_BADLY))
            summary = join_sentences(usage.summarize(len(rounds), low_shares.get(name)), strongest, caveat)
            start = usage.describe_exclusion() if name in spans else ""
            use = join_texts(", ", usage.describe(low_shares.get(name)), start, spans.get(name))
            evaluation = evaluations[name].describe() if name in evaluations else ""
            claims = join_texts("; ", usage.describe_loss(), evaluation)
        for kind in compared:
            by_kind[kind][name] = join_texts("; ", texts[kind], use, claims)
        absences = [texts[kind] for kind in (REJECTED, FAILED, MISSING) if kind in texts]
        reasons = _drop_repeated_facts([texts[kind] for kind in compared])
        reasons += [usage.describe_loss(), texts[SERVED_BADLY]] if SERVED_BADLY in texts else [claims]
        details = join_texts("; ", use, *absences), join_texts("; ", *reasons), assessment
        entries.append(Entry(name, gravest, *details, identities.get(name, ""), summary, tuple(causes)))
    return by_kind, entries


def _collect_evidence(
    rounds: Sequence[Round],
    kept_round: int | None,
    usages: Mapping[str, Usage],
    suspects: dict[str, str],
    low_shares: Collection[str],
    large: Collection[str],
) -> dict[str, dict[str, str]]:
    """Return the evidence by kind and participant."""
    unusual = dict(rounds[-1].unusual)
    for name, usage in usages.items():
        is_unreported = usage.is_often(usage.excluded) and name not in unusual and name not in low_shares
        if name in unusual and rounds[-1].sources.get(name) == Source.ZERO:
            unusual[name] = join_texts("; ", usage.exclusion if usage.is_excluded else "", unusual[name])
        elif is_unreported or (usage.is_excluded and name in unusual):
            unusual[name] = usage.exclusion
        elif usage.is_often(usage.unusual) and name not in unusual:  # evidence fades once a damaged model has settled
            unusual[name] = usage.fact if PAUSED in usage.fact else f"in {usage.unusual} earlier rounds, {usage.fact}"
        elif usage.explained >= MIN_COMPARED_ROUNDS and name not in unusual and name not in low_shares:
            unusual[name] = f"in {usage.explained} earlier rounds, {DISAGREES}"
        elif usage.is_often(usage.dropped) and name not in low_shares:
            unusual.setdefault(name, usage.describe_cause())
    unusual = dict(sorted(unusual.items(), key=lambda item: (item[0] in large, -usages[item[0]].unused)))
    by_kind = {
        SUSPECT: suspects,
        **{kind: _describe_reasons(rounds, kind) for kind in (REJECTED, FAILED, MISSING)},
        LOW_SHARE: {name: usages[name].describe_cause() for name in low_shares if name not in suspects},
        SERVED_BADLY: describe_badly_served(select_kept_rounds(rounds, kept_round)) | describe_poor_evaluations(rounds),
        UNUSUAL: {name: fact for name, fact in unusual.items() if name not in suspects},
    }
    for name, departure in _describe_departures(rounds).items():
        by_kind[MISSING][name] = join_texts("; ", by_kind[MISSING].get(name), departure)
    return by_kind


def _drop_repeated_facts(reasons: Sequence[str]) -> list[str]:
    """Return the first of the reasons that differ only from their figures on, as those of two rounds do."""
    by_fact: dict[str, str] = {}
    for reason in reasons:
        by_fact.setdefault(reason.partition(" (")[0], reason)
    return list(by_fact.values())


def _describe_reasons(rounds: Sequence[Round], kind: str) -> dict[str, str]:
    """Return the last reason and the number of rounds of each participant of this kind, the most frequent first."""
    reasons = {name: reason for round in rounds for name, reason in getattr(round, kind).items()}
    if kind == MISSING:
        reasons |= {name: LATE_REPLY for name in find_late_sites(rounds) if reasons[name] == NO_REPLY}
    counts = Counter(name for round in rounds for name in getattr(round, kind))
    return {name: f"{reasons[name]} ({format_rounds(count)})" for name, count in counts.most_common()}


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


def _describe_suspicions(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the rounds of each suspect. Those that were suspect longest come first."""
    numbers: dict[str, list[int]] = {}
    for round in rounds:
        for name in round.suspects or ():
            numbers.setdefault(name, []).append(round.number)
    texts = {}
    places = {round.number: place for place, round in enumerate(rounds)}
    for name, suspect_rounds in sorted(numbers.items(), key=lambda item: -len(item[1])):
        first = suspect_rounds[0]
        last = suspect_rounds[-1]
        span = f"from round {first}" if last == rounds[-1].number else f"from round {first} to {last}"
        has_gaps = len(suspect_rounds) < places[last] - places[first] + 1
        if has_gaps:
            span = f"in {len(suspect_rounds)} rounds {span}"
        texts[name] = f"suspect {span}"
    return texts


def join_texts(separator: str, *texts: str | None) -> str:
    """Join the texts that are not empty, each once."""
    return separator.join(dict.fromkeys(filter(None, texts)))
