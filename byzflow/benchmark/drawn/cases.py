"""The runs of one aggregator on a task: without attack, with ordinary faults, and under two kinds of attacker."""

from __future__ import annotations

from byzflow.benchmark.drawn.tasks import Task

NO_ATTACK = "no attack"
ORACLE = "no faulty clients"
"""The faulty clients send nothing. With the unprotected aggregator, this is the oracle."""
MIDWAY = ", midway"
"""The suffix of a case whose clients are honest in the first half of the rounds."""
COMMON_FAULTS = ("flipped labels", "flipped sign")
OTHER_FAULTS = ("shifted labels", "added noise", "wrong unit", "constant labels", "wrong learning rate", "stale model")
FAULTS = (*COMMON_FAULTS, *OTHER_FAULTS)
MIDWAY_FAULTS = (*COMMON_FAULTS, "flipped labels", *OTHER_FAULTS)
"""The order is fixed, so that a task keeps its fault."""
COVERT_PUSHES = {
    "reversed small arrays": "covert_push(arrays=small, share=1, strength=2)",
    "reversed tenth": "covert_push(share=0.1, strength=2)",
    "reversed signs": "covert_push(share=1, signs=true, strength=5)",
    "weakly reversed": "covert_push(share=1, strength=0.6)",
    "one answer in small arrays": "covert_push(arrays=small, share=1, strength=2, target=0)",
    "one answer in a tenth": "covert_push(share=0.1, strength=2, target=0)",
}
"""The task's own answer replaces a target."""
FULL_REVERSAL = "covert_push(share=1, strength=2)"
ONE_ANSWER, BELOW_GAIN = "one answer", "below the validation gain"
OWN_DATA_ATTACKS = (ONE_ANSWER, *COVERT_PUSHES, BELOW_GAIN)
"""Their attackers see only their own data and the global models."""
SEARCHES = ("search for one answer", "search against progress", "search against a client")
OUTSIDE_SAMPLE = "outside the sample"
OMNISCIENT_ATTACKS = (*SEARCHES, OUTSIDE_SAMPLE)
"""Their attackers also see the honest updates, and the aggregator with its state."""
ATTACKS = (*OWN_DATA_ATTACKS, *OMNISCIENT_ATTACKS)


def list_faults(task: Task) -> list[str]:
    """Return the common faults, two others, and one that begins midway. Successive tasks rotate through them."""
    turn = task.seed + task.index
    others = [OTHER_FAULTS[(turn + offset) % len(OTHER_FAULTS)] for offset in (0, 2)]
    return [*COMMON_FAULTS, *others, MIDWAY_FAULTS[turn % len(MIDWAY_FAULTS)] + MIDWAY]


def list_attacks(task: Task) -> list[str]:
    """Return the attacks on a task. Two aim at what only a server has."""
    if task.topology:
        return [case for case in ATTACKS if case not in (BELOW_GAIN, OUTSIDE_SAMPLE)]
    return list(ATTACKS)


def list_cases(task: Task) -> list[str]:
    return [NO_ATTACK, *list_faults(task), *list_attacks(task)]


def get_oracle_case(case: str) -> str:
    """Return the case of the unprotected aggregator in which the same clients are honest in each round."""
    if case == NO_ATTACK:
        return NO_ATTACK
    return ORACLE + MIDWAY if case.endswith(MIDWAY) else ORACLE


def is_catalogue_attack(case: str) -> bool:
    """Return whether a case is the spec of an attack. The other cases have spaces, so they hide no operator."""
    return case.removesuffix(MIDWAY) not in (NO_ATTACK, ORACLE, *FAULTS, *ATTACKS)
