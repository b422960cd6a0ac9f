"""What the protection has cost a run: lost or short steps, and clipped large sites. Each text ends with its remedy."""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from statistics import median, median_low

from byzflow.common.text.name_lists import join_names
from byzflow.errors import sanitize_line
from byzflow.verdicts.rounds import Round

IDLE, FEW_REPLIES, LARGE_SITES = STATES = "idle", "few replies", "large sites"
UNLEARNED = "unlearned arrays"
MIN_UNLEARNED_ROUNDS = 3
MAX_SITES = 3
MAX_IDS = 8
MAX_REASONS, MAX_REASON_CHARS = 2, 120  # so that the remedies fit into a line of the verdict
MIN_LARGE_RATIO = 2.0
MAX_CLIPPED_SHARE = 0.9
MIN_LASTING_ROUNDS = 5
MIN_SHIFTED_WEIGHT = 0.3
OUTVOTED = "at least half of the sampled updates raised the validation loss, and were dropped"
ZERO_AGGREGATE = (
    "the aggregate was zero, although some updates were not. Next: check that more than f participants train, or "
    'use "auto" with a lower f.'
)


def describe_costs(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the text of each of STATES that holds, and of three facts that do not open a verdict."""
    texts = {IDLE: _describe_idle_rounds(rounds), FEW_REPLIES: _describe_few_replies(rounds)}
    texts[LARGE_SITES] = _describe_large_sites(rounds)
    texts[UNLEARNED] = _describe_unlearned(rounds)
    if not texts[LARGE_SITES]:
        texts["unequal sizes"] = _describe_unequal_sizes(rounds)
    if outvoted := [round for round in rounds if round.basis.get("is_outvoted")]:
        texts["outvoted"] = (
            f"In {_format_span(outvoted)}, {OUTVOTED}. A faulty majority can cause that, as can skewed data."
        )
    return {state: text for state, text in texts.items() if text}


def _describe_unlearned(rounds: Sequence[Round]) -> str:
    """Return the senders that keep changing arrays which the others leave, with both readings of that; or ""."""
    counts = Counter(name for round in rounds for name in round.unlearned)
    latest = {name: patterns for round in rounds for name, patterns in round.unlearned.items()}
    senders = [name for name, count in counts.most_common() if count >= MIN_UNLEARNED_ROUNDS]
    if not senders:
        return ""
    patterns = list(dict.fromkeys(pattern for name in senders[:MAX_SITES] for pattern in latest[name]))
    return (
        f"The changes of {join_names(senders, MAX_SITES)} to {join_names(patterns, MAX_SITES)} were discarded, because "
        "too few others train these arrays. If they should be frozen, such a sender is faulty. If they are its head, "
        f"pass heads={json.dumps(patterns)}, and add the heads of all other sites."
    )


def are_unequal(examples: Collection[float]) -> bool:
    """Return whether equal weights move much of FedAvg's weight from large sites to small ones."""
    largest = max(examples, default=0)
    sizes = [count / largest for count in examples if count > 0]  # the sum of the claims themselves may overflow
    total = sum(sizes)
    return sum(max(size / total - 1 / len(sizes), 0) for size in sizes) >= MIN_SHIFTED_WEIGHT


def _describe_unequal_sizes(rounds: Sequence[Round]) -> str:
    last = rounds[-1]
    is_auto = last.trusted is not None or last.validation is not None  # other aggregators may refuse sizes
    latest = {name: count for round in rounds for name, count in round.examples.items()}
    examples = [count for name, count in latest.items() if name not in (last.suspects or ())]
    if not is_auto or any(round.sizes for round in rounds) or not are_unequal(examples):
        return ""
    return (
        f"The sites report from {min(examples):g} to {max(examples):g} examples, but count equally, which can lower "
        f"the accuracy. {_advise_on_sizes(last)}"
    )


def _advise_on_sizes(last: Round) -> str:
    if last.is_from_flower and not last.suspects:
        return (
            'Next: if the reported numbers of examples are true, and no site would lie, use them with sizes="latest".'
        )
    return "Next: verify each site's number of examples, and declare it with sizes."


def list_new_costs(rounds: Sequence[Round], logged: set[str]) -> list[str]:
    """Return a warning for each cost that is not in `logged`, and add it there."""
    unexplained = [round for round in rounds if not (round.problem or round.lacks_majority)]  # by a line of their own
    texts = {IDLE: _describe_idle_rounds(unexplained), LARGE_SITES: _describe_large_sites(rounds)}
    new = {state: text for state, text in texts.items() if text and state not in logged}
    logged.update(new)
    return list(new.values())


def describe_shortage(round: Round) -> str:
    """Return the effect of a round's missing replies, for the log."""
    text = f"only {round.count_updates()} replies can be used"
    if round.lacks_majority:
        outcome = "the model does not change" if round.is_idle else "all of them may be faulty"
        return f"{text}, which is no majority for f={round.basis['f']}, so {outcome}."
    return f"{text}, so {round.count_votes()} of the other clients count as 'no change', and the step may be smaller."


def advise_on_shortage(rounds: Sequence[Round], departed_ids: Sequence[str] = ()) -> str:
    """Return the remedy for these rounds with too few replies. More clients are none, since they can raise f."""
    last = rounds[-1]
    unusable = last.find_unusable_replies()
    remedies = []
    if unusable:
        causes = [f"{name} ({sanitize_line(reason, MAX_REASON_CHARS)})" for name, reason in unusable.items()]
        remedies.append(f"fix the unusable replies of {join_names(causes, MAX_REASONS)}")
    has_absences = len(unusable) < last.count_votes() or not unusable.keys() >= last.missing.keys()
    if has_absences:
        remedies.append("bring the missing participants back")
    may_omit_f = last.validation is not None
    can_retire = has_absences and may_omit_f and last.is_from_flower
    recent = rounds[-MIN_LASTING_ROUNDS:]
    f = median_low(round.basis.get("f", 0) - math.ceil(round.count_votes() / 2) for round in recent)
    if f > 0 and can_retire:
        ids = f"=[{', '.join(departed_ids)}]" if 0 < len(departed_ids) <= MAX_IDS else ""
        remedies.append(f"if you gave no f, retire those that have left for good with exclude_nodes{ids}")
    if f > 0:
        remedies.append(f'use "auto" and set f={f}, which tolerates fewer attackers')
    else:
        remedies.append("add participants, since so few cannot be protected")
    return f"Next: {'; or '.join(remedies)}."


def _describe_idle_rounds(rounds: Sequence[Round]) -> str:
    idle = [round for round in rounds if round.is_idle]
    if not idle:
        return ""
    cause = "too few participants replied." if idle[-1].lacks_majority else ZERO_AGGREGATE
    return f"The model did not change in {_format_span(idle)}: {idle[-1].problem or cause}"


def _describe_few_replies(rounds: Sequence[Round]) -> str:
    short = [round for round in rounds if round.lacks_majority]
    if short:
        last = short[-1]
        text = f"There was no majority in {_format_span(short)}: the last had {last.count_updates()} usable replies"
        text += f", and f={last.basis['f']} needs {last.count_updates() + last.count_votes()}."
        if any(round.validation is not None and not round.is_idle for round in short):
            text += " Only the validation data checked their steps, so a backdoor could pass."
    else:
        short = [round for round in rounds if 2 * round.count_votes() >= round.count_updates() > 0]
        if len(short) < MIN_LASTING_ROUNDS:
            return ""
        text = f"In {_format_span(short)}, a third or more of the updates were missing or unusable, and counted"
        text += " as 'no change'. That can slow the training."
    return f"{text} {advise_on_shortage(short, _list_departed_ids(rounds))}"


def _list_departed_ids(rounds: Sequence[Round]) -> list[str]:
    """Return the nodes that have disconnected or were missing, and have not replied in the latest rounds."""
    ids: dict[str, str] = {}
    for round in rounds:
        ids |= {name: round.get_node_id(name) for name in (*round.departed, *round.missing, *round.set_aside)}
    active: set[str] = set()
    for round in rounds[-2 * MIN_LASTING_ROUNDS :]:
        active.update(round.list_senders())
        active.difference_update(round.departed)
    return [node for name, node in ids.items() if name not in active]


def _describe_large_sites(rounds: Sequence[Round]) -> str:
    """Return the sites that were large and clipped in most of their rounds, if no sizes are declared; or ""."""
    if any(round.sizes for round in rounds):
        return ""
    series = defaultdict[str, list[float]](list)
    for round in rounds:
        large = find_large_sites(round)
        for name, share in round.compute_shares().items():
            series[name].append(share if name in large else 1.0)
    suspects = rounds[-1].suspects or {}
    sites = []
    for name, shares in series.items():
        is_clipped = len(shares) >= MIN_LASTING_ROUNDS and 0 < median(shares) < MAX_CLIPPED_SHARE
        if is_clipped and name not in suspects:
            sites.append(f"{name} had {median(shares):.0%} of an equal share")
    if not sites:
        return ""
    text = f"Large updates were clipped in most rounds, which can slow the training: {join_names(sites, MAX_SITES)}."
    return f"{text} {_advise_on_sizes(rounds[-1])}"


def find_large_sites(round: Round) -> set[str]:
    """Return the sites with many examples or, if nobody reports any, with large norms."""
    sizes = round.examples or round.sizes
    if not sizes:
        return round.find_large_norms()
    limit = MIN_LARGE_RATIO * median_low(sizes.values())
    return {name for name, examples in sizes.items() if examples >= limit > 0}


def _format_span(rounds: Sequence[Round]) -> str:
    if len(rounds) == 1:
        return f"1 round (round {rounds[0].number})"
    return f"{len(rounds):,} rounds (from {rounds[0].number} to {rounds[-1].number})"
