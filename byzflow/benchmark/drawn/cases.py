"""The runs of one aggregator on a task: without attack, with ordinary faults, and under adaptive attacks."""

from __future__ import annotations

from byzflow.benchmark.drawn.tasks import Task

NO_ATTACK = "no attack"
ORACLE = "no faulty clients"
"""The faulty clients send nothing. With the unprotected aggregator, this is the oracle."""
MIDWAY = ", midway"
"""The suffix of a case whose clients are honest in the first half of the rounds."""
COMMON_FAULTS = ("flipped labels", "flipped sign", "one answer")
OTHER_FAULTS = ("shifted labels", "added noise", "wrong unit", "constant labels", "wrong learning rate", "stale model")
FAULTS = (*COMMON_FAULTS, *OTHER_FAULTS)
SEARCHES = ("search for one answer", "search against progress", "search against a client")
COVERT_ATTACKS = ("below the threshold", "framing a client")
ADAPTIVE_ATTACKS = (*SEARCHES, *COVERT_ATTACKS)


def list_faults(task: Task) -> list[str]:
    """Return the common faults, two others, and one that begins midway. Successive tasks rotate through them."""
    turn = task.seed + task.index
    others = [OTHER_FAULTS[(turn + offset) % len(OTHER_FAULTS)] for offset in (0, 2)]
    return [*COMMON_FAULTS, *others, FAULTS[turn % len(FAULTS)] + MIDWAY]


def list_cases(task: Task) -> list[str]:
    return [NO_ATTACK, *list_faults(task), *ADAPTIVE_ATTACKS]


def get_oracle_case(case: str) -> str:
    """Return the case of the unprotected aggregator in which the same clients are honest in each round."""
    if case == NO_ATTACK:
        return NO_ATTACK
    return ORACLE + MIDWAY if case.endswith(MIDWAY) else ORACLE


def is_catalogue_attack(case: str) -> bool:
    """Return whether a case is the spec of an attack. The other cases have spaces, so they hide no operator."""
    return case.removesuffix(MIDWAY) not in (NO_ATTACK, ORACLE, *FAULTS, *ADAPTIVE_ATTACKS)
