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
QUICK_SETUPS = 2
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
        return (self.f, self.validation) == ("omitted", "server_loss")

    def __str__(self):
        changes = [f"{axis}={value}" for axis, value in self._asdict().items() if value != AXES[axis][0]]
        return ",".join(changes) or "entry=Robust"


README_LINES = [
    line._replace(participation=participation)
    for line in [
        Setup("Robust", f="omitted", model="BatchNorm(0.1)"),
        Setup("Robust", f="omitted", validation="server_loss"),
        Setup("legacy.Robust", f="omitted"),
        Setup("RobustServer(start)", f="omitted"),
    ]
    for participation in AXES["participation"]
]
"""The quick tier always runs these."""
README_DDP = Setup("RobustDDP", f="omitted", participation="dropouts", model="BatchNorm(0.1)")
"""Ranks take seconds to start, so the quick tier runs this line for one guarantee."""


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
    (2, "named rules count its metrics", lambda setup: setup.entry == "RobustDDP" and setup.rule != "auto"),
    (3, "a lie buys weight", lambda setup: setup.sizes in REPORTED),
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


def on_setups(guarantee, *, smoke=(), **axes):
    """Parametrize a test by `setup`. `axes` restrict the values.

    The quick tier has the README's lines, the first few drawn setups without ranks, and the setups in `smoke`.
    """
    setups = list_valid_setups()
    for axis, values in axes.items():
        setups = [setup for setup in setups if getattr(setup, axis) in values]
    for number, _, is_exempt in CONDITIONS:
        if number == guarantee:
            setups = [setup for setup in setups if not is_exempt(setup)]
    marks = {}
    for index, setup in enumerate(cover_pairs(setups, guarantee)):
        is_quick = index < QUICK_SETUPS and setup.entry != "RobustDDP"
        marks[setup] = [] if is_quick else [pytest.mark.slow]
    marks |= {setup: [] for setup in README_LINES if setup in setups}
    marks |= {setup: [pytest.mark.slow, pytest.mark.smoke] for setup in smoke}
    cases = [pytest.param(setup, id=str(setup), marks=marks[setup]) for setup in marks]
    return pytest.mark.parametrize("setup", cases)
