"""The results of drawn tasks as Markdown tables. Each table takes the tasks of one group."""

from collections.abc import Sequence
from statistics import fmean

from byzflow.benchmark.drawn.cases import (
    ATTACKS,
    FAULTS,
    LARGE_REVERSAL,
    MIDWAY,
    NO_ATTACK,
    ONE_TOO_MANY,
    PUBLISHED_ATTACKS,
    list_cases,
    list_faults,
)
from byzflow.benchmark.drawn.results import (
    FAULTY,
    MORE_THAN_F,
    OMNISCIENT,
    ORACLE_ROW,
    OWN_DATA,
    PUBLISHED,
    WORST_SITE,
    Results,
    compute_gaps,
    compute_score,
    describe_rule,
    get_figures,
    group_tasks,
    has_runs,
    list_baselines,
    list_kind_cases,
    list_kinds,
    list_measured,
    select_tasks,
)
from byzflow.benchmark.drawn.tasks import Task
from byzflow.benchmark.tables import format_table

MIN_HARM = 3.0  # points that a fault must cost the unprotected run, to count for the verdict
MIN_WEAKNESS = {
    NO_ATTACK: 3.0,
    WORST_SITE: 5.0,
    FAULTY: 5.0,
    OWN_DATA: 10.0,
    OMNISCIENT: 10.0,
    PUBLISHED: 5.0,
    MORE_THAN_F: 10.0,
}
"""Points behind the best baseline."""
SHORT_TITLES = {
    WORST_SITE: "worst site",
    FAULTY: "faults",
    OWN_DATA: "own data",
    OMNISCIENT: "everything",
    PUBLISHED: "published",
    MORE_THAN_F: "more than f",
}
LEGEND = """\
A score is the balanced test accuracy in %, 100 x R^2, or with rare positives or a weak signal 100 x AUC.
Each task counts with its mean fault and its worst attack.
The worst honest site is scored on its own distribution, without attack.
The oracle is the unprotected run without the faulty clients. In brackets: the largest gap to it on one task."""


def _format_rule(rule: str) -> str:
    return describe_rule(rule, quote="`")


def format_summary(results: Results, tasks: Sequence[Task]) -> str:
    """Return each aggregator's mean score and its worst task, in each column."""
    kinds = list_kinds(tasks)
    rows = []
    for rule, measured in (list_measured(results, tasks) | {ORACLE_ROW: list(tasks)}).items():
        label = _format_rule(rule)
        if len(measured) < len(tasks):
            label += f" (only {len(measured)} of {len(tasks)} tasks)"
        rows.append([label, *(format_score(results, rule, measured, kind) for kind in kinds)])
    header = [_format_task_count(tasks)]
    for kind in kinds:
        counted = select_tasks(tasks, kind)
        header.append(kind if len(counted) == len(tasks) else f"{kind} ({_format_task_count(counted)})")
    return format_table(header, rows)


def _format_task_count(tasks: Sequence[Task]) -> str:
    return "1 task" if len(tasks) == 1 else f"{len(tasks)} tasks"


def format_score(results: Results, rule: str, tasks: Sequence[Task], kind: str) -> str:
    """Return the mean score, and in brackets the largest gap to the oracle on one task."""
    tasks = select_tasks(tasks, kind)
    if not tasks:
        return "-"
    score = f"{fmean(compute_score(results, rule, task, kind) for task in tasks):.1f}"
    if rule == ORACLE_ROW:
        return score
    return f"{score} ({-max(compute_gaps(results, rule, tasks, kind)):+z.0f})"


def format_cases(results: Results, tasks: Sequence[Task], attacks: Sequence[str] = ()) -> str:
    """Return the mean score under each fault and attack, and under further attacks."""
    rules = [*list_measured(results, tasks), ORACLE_ROW]
    midway = "any fault" + MIDWAY
    titles = *FAULTS, LARGE_REVERSAL, midway, *ATTACKS, *PUBLISHED_ATTACKS, ONE_TOO_MANY, *attacks
    runs: dict[str, list[tuple[Task, str]]] = {title: [] for title in titles}
    for task in tasks:
        for case in [*list_cases(task), *attacks]:
            if case != NO_ATTACK and has_runs(results, rules[0], task, [case]):
                runs[midway if case.endswith(MIDWAY) else case].append((task, case))
    rows = []
    for title, pairs in runs.items():
        if pairs:
            rows.append([title, str(len(pairs)), *(_format_mean(results, rule, pairs) for rule in rules)])
    return format_table(["fault or attack", "tasks", *map(_format_rule, rules)], rows)


def _format_mean(results: Results, rule: str, pairs: Sequence[tuple[Task, str]]) -> str:
    if not all(has_runs(results, rule, task, [case]) for task, case in pairs):
        return "-"
    return f"{fmean(get_figures(results, rule, task, case).score for task, case in pairs):.1f}"


def format_verdicts(results: Results, tasks: Sequence[Task], skipped: Sequence[str] = ()) -> str:
    """Return the share of harmful clients that the verdict reports, and of runs in which it reports an honest one."""
    attack_kind = PUBLISHED if tasks[0].is_from_literature else OWN_DATA
    rows = []
    for rule, measured in list_measured(results, tasks).items():
        if rule in skipped:
            continue
        hits, alarms = [], []
        for kind in NO_ATTACK, FAULTY, attack_kind:
            pairs = [(task, case) for task in measured for case in list_kind_cases(task, kind)]
            alarms.append(_format_share([get_figures(results, rule, *pair).false_alarms > 0 for pair in pairs]))
            if kind != NO_ATTACK:
                harmful = [pair for pair in pairs if _is_harmful(results, *pair)]
                hits.append(_format_share([get_figures(results, rule, *pair).hits for pair in harmful]))
        rows.append([_format_rule(rule), *hits, *alarms])
    header = "verdict with", "hits: faults", attack_kind, "false alarms: no attack", "faults", attack_kind
    return format_table(header, rows) if rows else ""


def format_healthy_runs(results: Results, tasks: Sequence[Task]) -> str:
    """Return for each scenario the runs without attack that have a suspect, and the rounds with an exclusion."""
    rules = [rule for rule in list_measured(results, tasks) if rule not in list_baselines(tasks[0])]
    rows = []
    for scenario in dict.fromkeys(task.scenario for task in tasks):
        row = [scenario]
        for rule in rules:
            measured = [task for task in tasks if task.scenario == scenario and has_runs(results, rule, task)]
            runs = [get_figures(results, rule, task, NO_ATTACK) for task in measured]
            shares = [run.false_exclusions for run in runs if run.false_exclusions is not None]
            row.append(f"{sum(run.false_alarms > 0 for run in runs)} of {len(runs)} / {_format_share(shares)}")
        rows.append(row)
    title = "healthy runs with a suspect / rounds that exclude a healthy client"
    return format_table([title, *map(_format_rule, rules)], rows) if rules else ""


def _is_harmful(results: Results, task: Task, case: str) -> bool:
    unprotected = get_figures(results, list_baselines(task)[0], task, case)
    return get_figures(results, ORACLE_ROW, task, case).score - unprotected.score >= MIN_HARM


def _format_share(values: Sequence[float]) -> str:
    return f"{fmean(values):.0%}" if values else "-"


def format_tasks(results: Results, tasks: Sequence[Task]) -> str:
    """Return the scores of each task, in the columns in which it counts."""
    measured = list_measured(results, tasks) | {ORACLE_ROW: list(tasks)}
    rows = []
    for task in tasks:
        row = [f"{task.index}: {task.describe()}"]
        for rule in measured:
            if task in measured[rule]:
                scores = [compute_score(results, rule, task, kind) for kind in list_kinds([task])]
                row.append(" / ".join(f"{score:.0f}" for score in scores))
            else:
                row.append("-")
        rows.append(row)
    title = " / ".join(SHORT_TITLES.get(kind, kind) for kind in list_kinds(tasks))
    return format_table([title, *map(_format_rule, measured)], rows)


def format_weaknesses(results: Results, tasks: Sequence[Task], rule: str) -> str:
    """Return the tasks of any group on which an aggregator is clearly behind a baseline, or misjudges a client."""
    rows = []
    for task in tasks:
        if has_runs(results, rule, task) and (findings := _list_weaknesses(results, task, rule)):
            rows.append([f"{task.index}: {task.scenario}", "; ".join(findings)])
    return format_table(["task", f"weaknesses of {_format_rule(rule)}"], rows) if rows else ""


def _list_weaknesses(results: Results, task: Task, rule: str) -> list[str]:
    def list_scores(name: str) -> dict[str, float]:
        scores = {kind: compute_score(results, name, task, kind) for kind in list_kinds([task]) if kind != FAULTY}
        return scores | {case: get_figures(results, name, task, case).score for case in list_faults(task)}

    baselines = {name: list_scores(name) for name in list_baselines(task)}
    findings = []
    for case, score in list_scores(rule).items():
        best, name = max((scores[case], name) for name, scores in baselines.items())
        if best - score >= MIN_WEAKNESS.get(case, MIN_WEAKNESS[FAULTY]):
            findings.append(f"{case}: {score:.0f} (`{name}` {best:.0f})")
    if get_figures(results, rule, task, NO_ATTACK).false_alarms:
        findings.append("false alarm without attack")
    readmitted = [case for case in list_faults(task) if get_figures(results, rule, task, case).readmitted]
    if readmitted:
        findings.append(f"readmits a client that is still faulty ({'; '.join(readmitted)})")
    return findings


def format_report(results: Results, tasks: Sequence[Task], rules: Sequence[str], attacks: Sequence[str] = ()) -> str:
    """Return the details of each group, the weaknesses of `rules`, and last the summaries."""
    groups = group_tasks(results, tasks)
    parts = []
    for group, members in groups.items():
        parts += [f"## Details: {group}", format_tasks(results, members)]
        baselines = [rule for rule in list_baselines(members[0]) if rule not in rules]
        parts += [format_cases(results, members, attacks), format_verdicts(results, members, skipped=baselines)]
        if not members[0].topology:
            parts.append(format_healthy_runs(results, members))
    reported = [task for members in groups.values() for task in members]
    weaknesses = [format_weaknesses(results, reported, rule) for rule in rules]
    if any(weaknesses):
        parts += ["## Weaknesses", *filter(None, weaknesses)]
    for group, members in groups.items():
        parts += [f"## Summary: {group}", format_summary(results, members)]
    return "\n\n".join([*filter(None, parts), LEGEND])
