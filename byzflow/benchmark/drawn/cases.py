"""The runs of one aggregator on a task: without attack, with ordinary faults, and under three kinds of attack."""

from byzflow.benchmark.drawn.tasks import LITERATURE_GOSSIP, LITERATURE_SCENARIOS, Task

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
PUBLISHED_ATTACKS = {
    "noisy min_max": "min_max",
    "noisy min_sum": "min_sum",
    "noisy alie": "alie(z=1.5)",
    "noisy fang_trimmed_mean": "fang_trimmed_mean",
    "noisy mimic": "mimic",
    "noisy poisoned_fl": "poisoned_fl",
    "noisy mirrored min_max": "min_max(negative=false)",
    "noisy mirrored min_sum": "min_sum(negative=false)",
    "noisy mirrored alie": "alie(z=1.5, negative=false)",
}
"""They run on gradients. Each attacker adds its own noise, because equal updates would be easy to detect."""
BEYOND_F = ", one client more than f"
"""The last suffix of a case with f + 1 faulty clients in each round. The aggregator's f stays."""
LARGE_REVERSAL = "large reversal"
ONE_TOO_MANY = LARGE_REVERSAL + BEYOND_F
BACKDOOR = "planted backdoor"
FURTHER_SCENARIOS = ("SGD", "Adam", "skewed SGD", *LITERATURE_SCENARIOS)
"""At a server, only these meet PUBLISHED_ATTACKS and ONE_TOO_MANY, which limits the run time."""
FURTHER_GOSSIP = ("gossip SGD", *LITERATURE_GOSSIP)
"""These meet PUBLISHED_ATTACKS."""


def list_faults(task: Task) -> list[str]:
    """Return the common faults, two others, and one that begins midway. Successive tasks rotate through them."""
    if task.is_from_literature:
        return list(COMMON_FAULTS)
    if task.total_faulty:
        return [*COMMON_FAULTS, LARGE_REVERSAL, LARGE_REVERSAL + MIDWAY, "added noise"]
    turn = task.seed + task.index
    others = [OTHER_FAULTS[(turn + offset) % len(OTHER_FAULTS)] for offset in (0, 2)]
    return [*COMMON_FAULTS, *others, MIDWAY_FAULTS[turn % len(MIDWAY_FAULTS)] + MIDWAY]


def list_attacks(task: Task) -> list[str]:
    """Return byzflow's own attacks on a task. Two aim at what only a server has."""
    if task.is_from_literature:
        return []
    if task.topology:
        return [case for case in ATTACKS if case not in (BELOW_GAIN, OUTSIDE_SAMPLE)]
    return list(ATTACKS)


def list_published_attacks(task: Task) -> list[str]:
    return list(PUBLISHED_ATTACKS) if task.scenario in (*FURTHER_SCENARIOS, *FURTHER_GOSSIP) else []


def list_cases_beyond_f(task: Task) -> list[str]:
    """Return the case with one faulty client more than f, if they remain a minority."""
    is_minority = 2 * (task.f + 1) < (task.sampled or task.clients)
    if is_minority and task.scenario in FURTHER_SCENARIOS:
        return [ONE_TOO_MANY]
    return []


def list_cases(task: Task) -> list[str]:
    if task.group == "backdoors":
        return [NO_ATTACK, BACKDOOR, BACKDOOR + MIDWAY] if task.trigger else [NO_ATTACK]
    attacks = list_attacks(task) + list_published_attacks(task)
    return [NO_ATTACK, *list_faults(task), *attacks, *list_cases_beyond_f(task)]


def remove_suffixes(case: str) -> str:
    return case.removesuffix(BEYOND_F).removesuffix(MIDWAY)


def get_oracle_case(case: str) -> str:
    """Return the case of the unprotected aggregator in which the same clients are honest in each round."""
    if remove_suffixes(case) in (NO_ATTACK, BACKDOOR):
        return NO_ATTACK
    return ORACLE + case.removeprefix(remove_suffixes(case))


def is_catalogue_attack(case: str) -> bool:
    """Return whether a case is the spec of an attack. The other cases have spaces, so they hide no operator."""
    own_cases = NO_ATTACK, ORACLE, *FAULTS, LARGE_REVERSAL, BACKDOOR, *ATTACKS, *PUBLISHED_ATTACKS
    return remove_suffixes(case) not in own_cases
