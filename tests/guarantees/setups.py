"""Draws setups that cover each valid pair of values. A test's id is its setup."""

from functools import cache
from itertools import combinations, product
from random import Random
from typing import NamedTuple

import pytest

FLOWER = ("Robust", "legacy.Robust")
SERVERS = (*FLOWER, "RobustServer", "RobustServer(start)")
STARS = (*SERVERS, "Federation")
REPORTED = ("reported", "latest")
MOMENTA = {f"BatchNorm({momentum})": momentum for momentum in (0.01, 0.1, 0.3, 0.9, None)}
AXES = {
    "entry": (*STARS, "gossip", "VirtualWorkers", "RobustDDP"),
    "rule": ("auto", "trimmed_mean", "nnm|median"),
    "f": ("given", "omitted", "auto"),
    "validation": ("none", "server_loss", "ClientLoss"),
    "participation": ("all", "sampled", "dropouts", "late"),
    "sizes": ("equal", "unequal", "declared", *REPORTED),
    "model": ("plain", *MOMENTA, "frozen", "half"),
    "has_counter": (True, False),
}
"""With the plain model, RobustDDP logs all kinds of metrics, so they need no axis."""
CANDIDATES = 40


class Setup(NamedTuple):
    entry: str
    rule: str = "auto"
    f: str = "given"
    validation: str = "none"
    participation: str = "all"
    sizes: str = "equal"
    model: str = "plain"
    has_counter: bool = True

    @property
    def tolerates_any_minority(self):
        return self.f == "omitted" and self.validation in ("server_loss", "ValidationLoss")

    @property
    def stretches_without_validation(self):
        return self.f == "omitted" and self.validation == "none" and self.entry in SERVERS

    def __str__(self):
        changes = [f"{axis}={value}" for axis, value in self._asdict().items() if value != AXES[axis][0]]
        return ",".join(changes) or "entry=Robust"


def vary_participation(*lines):
    return [line._replace(participation=participation) for line in lines for participation in AXES["participation"]]


README_FLOWER = Setup("Robust", f="omitted", model="BatchNorm(0.1)")
README_VALIDATED = Setup("Robust", f="omitted", validation="ValidationLoss")  # a kind of server_loss, so never drawn
README_DDP = Setup("RobustDDP", f="omitted")
QUICK_LINES = [README_FLOWER._replace(participation="dropouts"), README_VALIDATED._replace(participation="sampled")]
SLOW_LINES = [
    README_FLOWER,
    README_FLOWER._replace(participation="late"),
    README_VALIDATED,
    README_DDP,
    README_DDP._replace(participation="dropouts", model="BatchNorm(0.1)"),
]
WEEKLY_LINES = vary_participation(
    README_FLOWER, README_VALIDATED, Setup("legacy.Robust", f="omitted"), Setup("RobustServer(start)", f="omitted")
)


def is_valid(setup):
    """Return whether byzflow offers a setup."""
    is_auto = setup.rule == "auto"
    needs = [
        (setup.f == "omitted", is_auto and setup.entry in (*SERVERS, "RobustDDP")),
        (setup.f == "auto", setup.entry in FLOWER),
        (setup.validation != "none", is_auto and setup.entry in STARS),
        (setup.validation == "ClientLoss", setup.entry == "Robust"),
        (setup.participation == "sampled", setup.entry in STARS),
        (setup.participation == "late", setup.entry in SERVERS),
        (setup.sizes != "equal", setup.entry in STARS),
        (setup.sizes == "declared", is_auto),
        (setup.sizes in REPORTED, is_auto and setup.entry in FLOWER),
        (setup.model in MOMENTA, setup.entry in (*SERVERS, "RobustDDP")),  # the others aggregate no statistics
        (not setup.has_counter, setup.entry in SERVERS and MOMENTA.get(setup.model) is not None),
    ]
    return all(is_met for applies, is_met in needs if applies)


ABSENT_SIZES = "declared", "dropouts"
CONDITIONS = [
    (1, "an absent large site shortens the step", lambda setup: (setup.sizes, setup.participation) == ABSENT_SIZES),
    (2, "only Flower and DDP have such an option", lambda setup: setup.entry not in (*FLOWER, "RobustDDP")),
    (3, "a lie buys weight", lambda setup: setup.sizes in REPORTED),
    (8, "a ledger must reproduce a step from the aggregator alone", lambda setup: setup.entry == "Federation"),
]
"""Where a guarantee does not apply, and why. docs/limits.md states each condition."""


@cache
def list_valid_setups():
    return list(filter(is_valid, map(Setup._make, product(*AXES.values()))))


def list_pairs(setup):
    """Return a setup's pairs of values. Those without the rule count only with "auto"."""
    pairs = combinations(zip(AXES, setup, strict=True), 2)
    return [pair for pair in pairs if setup.rule == "auto" or ("rule", setup.rule) in pair]


def cover_pairs(setups, seed):
    """Return a few of the setups that have all their pairs."""
    random = Random(seed)
    uncovered = {}
    for setup in setups:
        for pair in list_pairs(setup):
            uncovered.setdefault(pair, []).append(setup)
    chosen = []
    while uncovered:
        candidates = random.choices(random.choice(list(uncovered.values())), k=CANDIDATES)
        chosen.append(max(candidates, key=lambda setup: sum(pair in uncovered for pair in list_pairs(setup))))
        for pair in list_pairs(chosen[-1]):
            uncovered.pop(pair, None)
    return chosen


def select_setups(setups, guarantee, axes):
    """Return the setups to which a guarantee applies, and whose values `axes` allow."""
    for axis, values in axes.items():
        setups = [setup for setup in setups if getattr(setup, axis) in values]
    for number, _, is_exempt in CONDITIONS:
        if number == guarantee:
            setups = [setup for setup in setups if not is_exempt(setup)]
    return setups


def on_setups(guarantee, **axes):
    """Parametrize a test by `setup`. `axes` restrict the values.

    The slow tier also has one setup for each entry point, rule and kind of validation that the README's lines lack.
    The other drawn setups are weekly.
    """
    marks = {setup: [pytest.mark.slow] for setup in select_setups(SLOW_LINES, guarantee, axes)}
    marks |= {setup: [] for setup in select_setups(QUICK_LINES, guarantee, axes)}
    covered = {value for setup in marks for value in (setup.entry, setup.rule, setup.validation)}
    drawn = cover_pairs(select_setups(list_valid_setups(), guarantee, axes), guarantee)
    drawn.sort(key=lambda setup: (setup.entry == "RobustDDP", setup.rule != "auto"))  # ranks cost most
    for setup in select_setups(WEEKLY_LINES, guarantee, axes) + drawn:
        values = {setup.entry, setup.rule, setup.validation}
        marks.setdefault(setup, [pytest.mark.slow, pytest.mark.weekly] if values <= covered else [pytest.mark.slow])
        covered |= values
    cases = [pytest.param(setup, id=str(setup), marks=marks[setup]) for setup in marks]
    return pytest.mark.parametrize("setup", cases)
