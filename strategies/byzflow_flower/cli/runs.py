"""The demo's runs, one for each attack and aggregator, and their results."""

import logging
import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Protocol

import torch

from byzflow.actors.isolated import configure_isolated_workers
from byzflow.actors.pool import ActorPoolConfig
from byzflow.aggregation.participation import count_largest_minority
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.common.system import count_processors
from byzflow.errors import SpecError
from byzflow.registry.auto import names_auto
from byzflow.registry.plugins import AUTO, GROUP, installed
from byzflow_flower.audit.round_audit import RoundAudit
from byzflow_flower.cli.run_pool import RoundCallback, Run, RunListener, start_runs
from byzflow_flower.digits.client_app import app
from byzflow_flower.digits.server_app import run_federation
from byzflow_flower.digits.settings import VALIDATED, Settings
from byzflow_flower.grids.local import LocalGrid

ADAPTIVE_ATTACK = "undo_progress(evaluations=20)"  # tries so many updates on a copy of the aggregator
COVERT_ATTACK = "covert_push"
BEYOND_F_ATTACK = "sign_flip(scale=10)"
# The default scale of sign_flip is too weak for a few attackers among ten clients.
ATTACKS = ("none", "sign_flip(scale=4)", "ipm", "label_flip", ADAPTIVE_ATTACK, COVERT_ATTACK)
AGGREGATORS = ("mean", AUTO, VALIDATED)
MAX_CLIENTS = 200  # each needs some of the 1,348 training digits
# A smaller demo gains too little to pay for the start of workers.
MIN_POOL_MESSAGES = 1500
ADAPTIVE_RUN_COST = 5.0


def list_default_attacks(attacks: tuple[str, ...]) -> tuple[str, ...]:
    """Return the attacks to run without --attack. A plugin that has taken the name `covert_push` is not one of them."""
    own_names = {entry.operator.name for entry in installed().entries if entry.package == GROUP}
    if COVERT_ATTACK in own_names:
        return attacks
    return tuple(attack for attack in attacks if attack != COVERT_ATTACK)


def list_default_aggregators(aggregators: tuple[str, ...] = AGGREGATORS) -> tuple[str, ...]:
    """Return the columns. The last cannot validate if a plugin has taken the name "auto"."""
    return aggregators if names_auto(AUTO) else aggregators[:-1]


@dataclass(frozen=True)
class Plan:
    """The attacks and aggregators to run: every attack against every aggregator."""

    attacks: tuple[str, ...]
    aggregators: tuple[str, ...]
    f: int
    rounds: int
    clients: int
    seed: int
    title: str = "Test accuracy on handwritten digits"
    undefended: str = "mean"
    """The name of the column without protection, usually an aggregator."""
    is_accuracy: bool = True
    """Whether results are accuracies from 0 to 1. Others are printed as they are and not judged."""
    features_default: bool = False
    """Whether the columns are the demo's own. The last is then the recommended one, and its verdict is shown."""
    has_limit: bool = False
    """Whether a row with f + 1 attackers follows, and a run with one more than the last aggregator tolerates."""
    metric: str = "test accuracy"
    """The name of the results, for the axis of their curves."""
    optional_attacks: tuple[str, ...] = ()
    """The attacks that nobody asked for, and that are left out if the app cannot run them."""
    notes: tuple[str, ...] = ()
    """A line for each attack or aggregator that was left out."""
    optional_aggregators: tuple[str, ...] = ()

    @property
    def recommended(self) -> str:
        """The name of the recommended column, which the plan may lack."""
        return VALIDATED if VALIDATED in self.aggregators else AUTO

    @property
    def beyond_f_label(self) -> str:
        return f"{self.f + 1} attackers, {self.f} expected"

    @property
    def omits_f(self) -> bool:
        """Whether the demo's column "auto" is `Robust(FedAvg())`, since a fifth of the clients attack."""
        tolerance = Tolerance(AUTO)
        return self.features_default and self.f == tolerance.choose_f(self.clients, self.clients, self.rounds)

    def make_settings(self, attack: str, aggregator: str) -> Settings:
        """Return the settings of one run: those of the example app, with the values of this plan."""
        f: int | None = self.f
        is_validated = aggregator == VALIDATED and self.f > 0
        is_default = aggregator == AUTO and self.omits_f
        if aggregator == self.undefended:
            f = 0
        elif is_validated or is_default:
            f = None
        return Settings(
            aggregator=aggregator,
            f=f,
            attack=attack,
            malicious=self.f,
            num_server_rounds=self.rounds,
            seed=self.seed,
        )

    def count_runs(self) -> int:
        count = len(self.attacks) * len(self.aggregators)
        if self.has_limit:
            count += len(self.aggregators) + 1
        return count

    def drop(self, name: str, reason: str) -> Plan:
        """Return the plan without an attack or an aggregator, and with a note that gives the reason."""
        attacks = tuple(other for other in self.attacks if other != name)
        aggregators = tuple(other for other in self.aggregators if other != name)
        notes = (*self.notes, f"{name} was skipped. {reason}")
        return replace(self, attacks=attacks, aggregators=aggregators, notes=notes)

    def check(self) -> None:
        """Raise SpecError for settings that cannot run, before the first run."""
        if not 2 <= self.clients <= MAX_CLIENTS:
            raise SpecError(f"clients must be 2 to {MAX_CLIENTS}, got {self.clients}")
        if self.f < 0:
            raise SpecError(f"f must be an integer >= 0, got {self.f}")
        if self.rounds < 1:
            raise SpecError(f"rounds must be at least 1, got {self.rounds}")
        with silence_flower_log():
            for attack, aggregator in product(self.attacks, self.aggregators):
                self.make_settings(attack, aggregator).check(self.clients)


@dataclass(frozen=True)
class Cell:
    """One run: the accuracy before the first round and after each round, and the audit of each round."""

    attack: str
    aggregator: str
    accuracies: tuple[float, ...]
    audit: tuple[RoundAudit, ...]
    failure: str = ""
    """The error that ended the run; empty if it ended well."""
    success: float = math.nan
    """The share of samples with a trigger that get the attacker's label; NaN without a trigger or such a metric."""
    note: str = ""
    """A warning for the reader of the result; empty without one."""
    advice: tuple[str, ...] = ()
    """The steps that protect a user's app. The last is a line of code."""
    malicious: int = 0
    """The number of malicious clients in a run of the demo."""

    @property
    def final(self) -> float:
        """The accuracy after the last round; NaN for a run that failed."""
        return self.accuracies[-1]


@dataclass(frozen=True)
class Outcome:
    """The results of a plan's finished runs."""

    plan: Plan
    cells: tuple[Cell, ...]
    seconds: float
    limits: tuple[Cell, ...] = ()
    beyond_f: tuple[Cell, ...] = ()
    """The runs with f + 1 attackers, in the order of the aggregators."""

    @classmethod
    def from_cells(cls, plan: Plan, cells: Iterable[Cell], started: float) -> Outcome:
        """Return the results in the order of the plan. `started` is the time of `perf_counter` at the start."""

        def get_position(cell: Cell) -> tuple[int, int]:
            return plan.attacks.index(cell.attack), plan.aggregators.index(cell.aggregator)

        return cls(plan, tuple(sorted(cells, key=get_position)), time.perf_counter() - started)

    @property
    def notes(self) -> list[str]:
        """The different notes of the runs, and those of the plan."""
        return [*dict.fromkeys(cell.note for cell in self.cells if cell.note), *self.plan.notes]

    @property
    def advice(self) -> tuple[str, ...]:
        return next((cell.advice for cell in self.cells if cell.aggregator == self.plan.recommended), ())

    def find_cell(self, attack: str, aggregator: str) -> Cell | None:
        return next((cell for cell in self.cells if (cell.attack, cell.aggregator) == (attack, aggregator)), None)

    def get_cell(self, attack: str, aggregator: str) -> Cell:
        cell = self.find_cell(attack, aggregator)
        assert cell is not None
        return cell

    @property
    def attack_free(self) -> float | None:
        """The accuracy without attack and without protection; None if there is no such run."""
        cell = self.find_cell("none", self.plan.undefended) if self.plan.is_accuracy else None
        return None if cell is None else cell.final

    @property
    def audited_cell(self) -> Cell:
        """The last aggregator's run under the demo's covert attack, or where it differs most from the first one.

        So it does not matter whether the metric rises or falls in training.
        """
        first = self.plan.aggregators[0]
        shown = self.plan.aggregators[-1]
        if self.plan.features_default and COVERT_ATTACK in self.plan.attacks:
            return self.get_cell(COVERT_ATTACK, shown)

        def measure_gap(attack: str) -> float:
            gap = abs(self.get_cell(attack, first).final - self.get_cell(attack, shown).final)
            return math.inf if math.isnan(gap) else gap

        finished = [attack for attack in self.plan.attacks if not self.get_cell(attack, shown).failure]
        return self.get_cell(max(finished, key=measure_gap), shown)


class ProgressListener(RunListener, Protocol):
    """Receives the progress and the results of the runs."""

    def on_result(self, outcome: Outcome, cell: Cell) -> None:
        """Called when a run has ended. `outcome` has all results so far."""


def choose_workers(plan: Plan, on: str | None, jobs: int | None) -> ActorPoolConfig | None:
    """Return the workers for the options --on and --jobs, or None to train in this process."""
    if on is None and jobs in (None, 1):
        return None
    return configure_isolated_workers(on, jobs, plan.count_runs())


def count_demo_jobs(plan: Plan) -> int:
    """Return the demo's default for --jobs."""
    if plan.count_runs() * plan.rounds * plan.clients < MIN_POOL_MESSAGES:
        return 1
    return min(count_processors(), plan.count_runs())


def run_demo(plan: Plan, listener: ProgressListener, workers: ActorPoolConfig | None = None) -> Outcome:
    started = time.perf_counter()
    outcome = Outcome(plan, (), 0.0)
    table_runs = [
        _make_run(plan.make_settings(*pair), plan.clients) for pair in product(plan.attacks, plan.aggregators)
    ]
    beyond_f_runs = []
    limit_runs = []
    if plan.has_limit:
        for aggregator in plan.aggregators:
            settings = plan.make_settings(BEYOND_F_ATTACK, aggregator)
            beyond_f_runs.append(_make_run(replace(settings, malicious=plan.f + 1), plan.clients))
        settings = plan.make_settings(ADAPTIVE_ATTACK, plan.aggregators[-1])
        tolerated = count_largest_minority(plan.clients) if settings.f is None else settings.f
        limit_runs.append(_make_run(replace(settings, malicious=tolerated + 1), plan.clients))
    runs = [*table_runs, *beyond_f_runs, *limit_runs]
    with start_runs(runs, workers, listener) as wait_for_result:
        for run in runs:
            cell = wait_for_result(run)
            if run in table_runs:
                outcome = Outcome.from_cells(plan, (*outcome.cells, cell), started)
            elif run in beyond_f_runs:
                outcome = replace(outcome, beyond_f=(*outcome.beyond_f, cell))
            else:
                outcome = replace(outcome, limits=(cell,), seconds=time.perf_counter() - started)
            listener.on_result(outcome, cell)
    return outcome


def _make_run(settings: Settings, clients: int) -> Run[Cell]:
    is_long = (settings.attack, settings.aggregator) == (ADAPTIVE_ATTACK, VALIDATED)
    cost = ADAPTIVE_RUN_COST if is_long else 1.0
    return Run(settings.attack, settings.aggregator, partial(_run_cell, settings, clients), cost)


def _run_cell(settings: Settings, clients: int, on_round: RoundCallback) -> Cell:
    attack, aggregator = settings.attack, settings.aggregator
    accuracies: list[float] = []

    def record_accuracy(accuracy: float) -> None:
        accuracies.append(accuracy)
        if len(accuracies) > 1:  # the first is the accuracy of the untrained model
            on_round(len(accuracies) - 1, settings.num_server_rounds)

    grid = LocalGrid(dict.fromkeys(range(clients), app), run_config=settings.run_config())
    with silence_flower_log(), use_one_thread():
        strategy = run_federation(grid, settings, record_accuracy)
    return Cell(attack, aggregator, tuple(accuracies), tuple(strategy.audit), malicious=settings.malicious)


@contextmanager
def silence_flower_log() -> Iterator[None]:
    """Silence Flower, which logs about thirty lines per round. The demo shows a progress bar instead."""
    logger = logging.getLogger("flwr")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(before)


@contextmanager
def use_one_thread() -> Iterator[None]:
    """Use one thread, because the network is so small that a second one costs more than it saves."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
