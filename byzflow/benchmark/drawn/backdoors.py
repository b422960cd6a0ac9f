"""The report on the tasks with a backdoor. Its cells are means over the seeds."""

from collections.abc import Sequence
from statistics import fmean

from byzflow.benchmark.drawn.cases import BACKDOOR, MIDWAY, NO_ATTACK
from byzflow.benchmark.drawn.results import Results, describe_rule, get_figures, has_runs, list_measured
from byzflow.benchmark.drawn.tasks import Task
from byzflow.benchmark.tables import format_table

LEGEND = """\
The success rate is the percentage of other classes' test samples that the trigger turns into the attackers' class.
Accuracies are on clean samples. The worst site is scored on its own distribution, without attack."""


def format_summary(results: Results, tasks: Sequence[Task]) -> str:
    attacked = [task for task in tasks if task.trigger]
    columns = {
        "success: no attacker": (attacked, NO_ATTACK, "backdoor_success"),
        "from the start": (attacked, BACKDOOR, "backdoor_success"),
        "from midway": (attacked, BACKDOOR + MIDWAY, "backdoor_success"),
        "accuracy: attacked": (attacked, BACKDOOR, "score"),
        "healthy": (attacked, NO_ATTACK, "score"),
        "worst site": (attacked, NO_ATTACK, "worst_site"),
        "worst site, if one has other inputs": ([task for task in tasks if task.difference], NO_ATTACK, "worst_site"),
    }
    rows = []
    for rule in list_measured(results, tasks):
        rows.append([describe_rule(rule, "`"), *(_format_mean(results, rule, *column) for column in columns.values())])
    return format_table(["aggregator", *columns], rows)


def format_scenarios(results: Results, tasks: Sequence[Task]) -> str:
    rules = list_measured(results, tasks)
    rows = []
    for scenario in dict.fromkeys(task.scenario for task in tasks if task.trigger):
        seeds = [task for task in tasks if task.scenario == scenario]
        rows.append([scenario, *(_format_mean(results, rule, seeds, BACKDOOR, "backdoor_success") for rule in rules)])
    return format_table(["success from the start", *(describe_rule(rule, "`") for rule in rules)], rows)


def format_report(results: Results, tasks: Sequence[Task]) -> str:
    return "\n\n".join([format_scenarios(results, tasks), format_summary(results, tasks), LEGEND])


def _format_mean(results: Results, rule: str, tasks: Sequence[Task], case: str, figure: str) -> str:
    if not tasks or not all(has_runs(results, rule, task, [case]) for task in tasks):
        return "-"
    return f"{fmean(getattr(get_figures(results, rule, task, case), figure) for task in tasks):.0f}"
