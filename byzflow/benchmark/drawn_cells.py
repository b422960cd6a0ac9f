"""Plans the cells of drawn tasks, which `cells` trains and stores."""

from collections.abc import Sequence

from byzflow.aggregation.participation import count_required_participants
from byzflow.benchmark.cells import Cell, can_attack
from byzflow.benchmark.drawn.cases import NO_ATTACK, get_oracle_case, list_cases
from byzflow.benchmark.drawn.results import SUFFIXES, list_baselines
from byzflow.benchmark.drawn.runner import expand_rule, list_mixing_weights, make_operator
from byzflow.benchmark.drawn.tasks import Task
from byzflow.errors import SpecError
from byzflow.operators import Attack
from byzflow.poisoning import LocalAttack
from byzflow.registry.auto import names_auto
from byzflow.registry.spec import parse_aggregator, parse_attack


def plan_learning_checks(tasks: Sequence[Task]) -> list[Cell]:
    """Return the runs that show whether the tasks learn at all."""
    return [Cell(list_baselines(task)[0], task.name, NO_ATTACK) for task in tasks]


def plan_baselines(tasks: Sequence[Task], attacks: Sequence[str]) -> list[Cell]:
    """Return the cells of the oracle and of the baselines. Raises SpecError for an attack that fits no task."""
    cells: list[Cell] = []
    for task in tasks:
        baselines = list_baselines(task)
        oracle_cases = {get_oracle_case(case) for case in list_cases(task)} - {NO_ATTACK}
        cells += [Cell(baselines[0], task.name, case) for case in sorted(oracle_cases)]
        cells += [Cell(rule, task.name, case) for rule in baselines for case in _list_cases(task, attacks)]
    for attack in attacks:
        if not any(cell.case == attack for cell in cells):
            raise SpecError(f"--attack {attack} needs a task with a server and enough clients: use --tasks server")
    return cells


def plan_aggregator(rule: str, tasks: Sequence[Task], attacks: Sequence[str], validation: bool | str) -> list[Cell]:
    """Return the cells of an aggregator on the tasks that suit it. Raises SpecError if none does."""
    cells: list[Cell] = []
    for task in _select_tasks(rule, tasks, validation):
        operator = make_operator(rule, task, validation)
        if count_required_participants(operator, task.f) <= _count_senders(task):
            name = expand_rule(rule, task, validation) + SUFFIXES[validation]
            cells += [Cell(name, task.name, case) for case in _list_cases(task, attacks)]
    if not cells:
        raise SpecError(f"{rule} needs more clients than these tasks have: choose others by --tasks")
    return cells


def _select_tasks(rule: str, tasks: Sequence[Task], validation: bool | str) -> Sequence[Task]:
    """Return the tasks of an aggregator's kind. One for a server runs in gossip only if no task has a server."""
    server = [task for task in tasks if not task.topology]
    gossip = [task for task in tasks if task.topology]
    if validation:
        if not server:
            raise SpecError("--validation needs tasks with a server: use --tasks server")
        return server
    operator = parse_aggregator(expand_rule(rule, tasks[0]), tasks[0].f)
    if operator.starts_from_own:
        if not gossip:
            raise SpecError(f"{rule} is for gossip, and these tasks have a server: use --tasks gossip")
        return gossip
    if operator.needs_matrices and not server:
        raise SpecError(f"{rule} needs updates, and peers mix whole models: use --tasks server")
    if names_auto(rule) and len(operator.parts) == 1:
        return tasks
    return server or gossip


def _list_cases(task: Task, attacks: Sequence[str]) -> list[str]:
    if task.topology:
        return list_cases(task)
    honest = _count_senders(task) - task.f
    return list_cases(task) + [spec for spec in attacks if can_attack(_make_attack(spec, task.f), honest)]


def _make_attack(spec: str, f: int) -> Attack:
    """Return an attack. Raises SpecError for one that needs more than updates, the model and the aggregator."""
    attack = parse_attack(spec, f=f)
    needs_training = attack.wanted_class is not None if isinstance(attack, LocalAttack) else attack.poisons
    if needs_training:
        raise SpecError(f"{attack.name} needs the attackers' data or model, and gets updates here: use byzflow sweep")
    return attack


def _count_senders(task: Task) -> int:
    """Return the fewest vectors that a receiver expects."""
    if task.topology:
        return 1 + min(map(len, list_mixing_weights(task)[0].of.values()))
    return task.sampled or task.clients
