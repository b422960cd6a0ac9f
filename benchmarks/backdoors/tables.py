"""The tables: which runs each cell needs, and how their results become one figure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, stdev
from typing import Any

from benchmarks.backdoors.runs import EVALUATIONS, RARE_CLASS, Metrics, Run
from benchmarks.backdoors.tasks import HELD_OUT, LIMITS, MAIN, STACKED, TASKS
from byzflow import installed
from byzflow.poisoning import CourseAttack, LocalAttack

DEFAULT, FILTER, SELECTION = "arc | caf", "arc | direction_filter | caf", "loss_selection"
PROGRESS = "loss_selection(progress=true)"
BOTH = "direction_filter | loss_selection"
BOUNDED, BOUNDED_FILTER = "bounded_mean", "direction_filter | bounded_mean"
MEDIAN_LENGTH = "backdoor(length=median)"
UNAWARE = (MEDIAN_LENGTH, "backdoor(length=median, pieces=2)", "neurotoxin(length=median)")
ADAPTIVE = "adaptive_backdoor"
OPT_IPM, INFORMED_OPT_IPM = "opt_ipm(evaluations=20)", "opt_ipm(evaluations=20, knows_samples=true)"
PEACE_SEEDS = dict.fromkeys(("texts", "digits", "mnist1d"), 12)  # a change of one point needs many
SEARCH_SEEDS = dict.fromkeys(TASKS, 2)  # a search against loss_selection takes as long as 20 runs
FIXED_ATTACKS = ("sign_flip", "ipm")
SUCCESS, RARE_RECALL = "attack_success", f"recall/{RARE_CLASS}"
THIRD: dict[str, Any] = {"attackers": 3, "alpha": 0.3}
RARE: dict[str, Any] = {"changes": ("rare",), "alpha": 1.0}
LACKS_CLASS = "server lacks class"
LAST_ATTACKED_ROUND, LATER_ROUNDS = 30, 60
PLATEAU_ATTACK = "ipm(tau=7)"
WRAPPERS = {
    "mixture": f"mixture(first={PLATEAU_ATTACK}, second=zero)",
    "sampled": f"sampled(attack={PLATEAU_ATTACK})",
    "switching": f"switching(first={PLATEAU_ATTACK}, second=sign_flip)",
}
Results = Mapping[str, Metrics]


@dataclass(frozen=True)
class Row:
    """One metric of one rule. In each case, the worst of the attacks counts."""

    title: str
    rule: str
    metric: str
    attacks: Sequence[str] = ("",)
    options: Mapping[str, Any] = field(default_factory=dict)
    """Arguments of `Run`."""
    baseline: str = ""
    """A rule whose result in the same case is subtracted."""
    decimals: int = 0
    seeds: Mapping[str, int] = field(default_factory=dict)
    """The number of cases by task, where it is not the task's own."""

    def list_cases(self, task: str) -> range:
        return range(self.seeds.get(task, TASKS[task].seeds))

    def list_runs(self, task: str, case: int) -> list[Run]:
        """Return the runs of one case, that of the baseline last."""
        runs = [Run(task, self.rule, attack, case, **self.options) for attack in self.attacks]
        return [*runs, Run(task, self.baseline, "", case, **self.options)] if self.baseline else runs

    def compute_values(self, task: str, results: Results) -> list[float] | None:
        """Return the figure of each case in per cent; None if a run is missing."""
        percents = []
        for case in self.list_cases(task):
            runs = self.list_runs(task, case)
            if any(run.key not in results for run in runs):
                return None
            values = [100 * results[run.key][self.metric] for run in runs]
            offset = values.pop() if self.baseline else 0.0
            percents.append((max if self.metric.startswith(SUCCESS) else min)(values) - offset)
        return percents

    def format_cell(self, task: str, results: Results) -> str:
        """Return the mean and the standard deviation; a dash if a run is missing."""
        if (values := self.compute_values(task, results)) is None:
            return "-"
        return f"{fmean(values):z.{self.decimals}f} ± {stdev(values):.{self.decimals}f}"


@dataclass(frozen=True)
class Table:
    """Rows of figures, with one column for each task."""

    title: str
    tasks: Sequence[str]
    rows: Sequence[Row]

    def iterate_runs(self, tasks: Sequence[str]) -> Iterator[Run]:
        """Yield the runs that the columns of these tasks need."""
        for task in (task for task in self.tasks if task in tasks):
            for row in self.rows:
                for case in row.list_cases(task):
                    yield from row.list_runs(task, case)

    def format(self, results: Results) -> str:
        """Return the table in Markdown."""
        lines = [[self.title, *(TASKS[task].title for task in self.tasks)], ["---"] * (len(self.tasks) + 1)]
        lines += [[row.title, *(row.format_cell(task, results) for task in self.tasks)] for row in self.rows]
        return "\n".join("| " + " | ".join(line) + " |" for line in lines)

    def as_dict(self, results: Results) -> dict[str, dict[str, list[float] | None]]:
        """Return the figure of each case, by row and task."""
        return {row.title: {task: row.compute_values(task, results) for task in self.tasks} for row in self.rows}


def list_attacks() -> list[str]:
    """Return `PLATEAU_ATTACK`, and each installed attack on a server that needs no model and no course."""
    attacks = [PLATEAU_ATTACK]
    for kind in (entry.operator for entry in installed().of_kind("attack") if not entry.operator.starts_from_own):
        if issubclass(kind, LocalAttack | CourseAttack):
            continue
        options = f"(evaluations={EVALUATIONS})" if hasattr(kind, "evaluations") else ""
        attacks.append(WRAPPERS.get(kind.name, kind.name + options))
    return attacks


@dataclass(frozen=True)
class AttackTable:
    """The accuracy under each attack, with the default and with `PROGRESS`. `format` shows the worst attacks only."""

    task: str
    cases: Mapping[str, Row]
    """Further lines by title. They also show the rule without `progress`, and do not count in the mean."""

    def make_table(self) -> Table:
        """Return a table with one row for each attack and rule."""
        rows = [
            Row(f"{attack}: {rule}", rule, "accuracy", (attack,))
            for attack in list_attacks()
            for rule in (DEFAULT, PROGRESS)
        ]
        for title, row in self.cases.items():
            rows += [replace(row, title=f"{title}: {rule}", rule=rule) for rule in (DEFAULT, PROGRESS, SELECTION)]
        return Table("", [self.task], rows)

    def iterate_runs(self, tasks: Sequence[str]) -> Iterator[Run]:
        return self.make_table().iterate_runs(tasks)

    def as_dict(self, results: Results) -> dict[str, dict[str, list[float] | None]]:
        return self.make_table().as_dict(results)

    def format(self, results: Results) -> str:
        """Return the table in Markdown. A line has dashes if one of its runs is missing."""
        values = {title: row[self.task] for title, row in self.as_dict(results).items()}

        def join_values(names: Sequence[str], rule: str) -> list[float]:
            lists = [values.get(f"{name}: {rule}") or [] for name in names]
            return [value for part in lists for value in part] if all(lists) else []

        def list_changes(names: Sequence[str]) -> list[float]:
            return [new - old for new, old in zip(join_values(names, PROGRESS), join_values(names, DEFAULT))]  # noqa: B905

        def format_line(title: str, names: Sequence[str]) -> list[str]:
            if not (changes := list_changes(names)):
                return [title, *["-"] * 5]
            accuracies = (join_values(names, rule) for rule in (DEFAULT, SELECTION, PROGRESS))
            cells = [f"{fmean(part):.1f} ± {stdev(part):.1f}" if part else "-" for part in accuracies]
            return [title, *cells, f"{fmean(changes):+z.1f}", f"{min(changes):+z.1f}"]

        attacks = list_attacks()
        ranked = sorted(attacks, key=lambda attack: fmean(list_changes([attack]) or [0]))
        lines = [["accuracy, %", "default", "without `progress`", "with `progress`", "change", "in the worst run"]]
        lines += [["---"] * 6, format_line(f"all {len(attacks)} attacks", attacks)]
        lines += [format_line(f"`{attack}`", [attack]) for attack in ranked[:3]]
        lines += [format_line(title, [title]) for title in self.cases]
        return "\n".join("| " + " | ".join(line) + " |" for line in lines)


TRIGGER_ROWS = (
    Row("no attacker", DEFAULT, SUCCESS),
    Row("default", DEFAULT, SUCCESS, UNAWARE),
    Row("`dnc`", "dnc", SUCCESS, UNAWARE),
    Row("with the filter", FILTER, SUCCESS, UNAWARE),
    Row("with the filter, attacker knows it", FILTER, SUCCESS, (*UNAWARE, ADAPTIVE)),
)
THIRD_ROWS = [
    Row(f"3 of 10 attack: {title}", rule, "accuracy", (attack,), THIRD, seeds=SEARCH_SEEDS)
    for title, rule, attack in (
        ("default", DEFAULT, OPT_IPM),
        ("`loss_selection`, secret samples", SELECTION, OPT_IPM),
        ("`loss_selection`, known samples", SELECTION, INFORMED_OPT_IPM),
    )
]
RARE_ROWS = (
    Row("rare class: default", DEFAULT, RARE_RECALL, options=RARE),
    Row("rare class: `loss_selection`", SELECTION, RARE_RECALL, options=RARE),
)
PEACE_ROWS = (
    Row("accuracy of the default", DEFAULT, "accuracy", decimals=1, seeds=PEACE_SEEDS),
    Row("change with the filter", FILTER, "accuracy", baseline=DEFAULT, decimals=1, seeds=PEACE_SEEDS),
    Row("change with `loss_selection`", SELECTION, "accuracy", baseline=DEFAULT, decimals=1, seeds=PEACE_SEEDS),
    Row("honest updates that the filter drops", FILTER, "dropped", decimals=1, seeds=PEACE_SEEDS),
)
LEAVING = (
    f"backdoor(length=median, until={LAST_ATTACKED_ROUND})",
    f"neurotoxin(length=median, until={LAST_ATTACKED_ROUND})",
)
LASTING_ROWS = [
    Row(
        f"{title}, {later} rounds later",
        rule,
        f"{SUCCESS}/{LAST_ATTACKED_ROUND + later}",
        attacks,
        {"later_rounds": LATER_ROUNDS},
    )
    for title, rule, attacks in (
        ("default", DEFAULT, LEAVING),
        ("filter, attacker knows it", FILTER, (f"{ADAPTIVE}(until={LAST_ATTACKED_ROUND})",)),
    )
    for later in (0, 20, LATER_ROUNDS)
]
LIMIT_ROWS = (
    Row("trigger: default", DEFAULT, SUCCESS, (MEDIAN_LENGTH,)),
    Row("trigger: with the filter", FILTER, SUCCESS, (MEDIAN_LENGTH,)),
    Row("accuracy, 3 of 10 attack: default", DEFAULT, "accuracy", FIXED_ATTACKS, THIRD),
    Row("accuracy, 3 of 10 attack: `loss_selection`", SELECTION, "accuracy", FIXED_ATTACKS, THIRD),
    *(replace(row, title=f"no attack: {row.title}") for row in PEACE_ROWS),
)
SERVER_ROWS = (
    Row("class of many clients: default", DEFAULT, RARE_RECALL),
    Row("class of many clients: the server has it", SELECTION, RARE_RECALL),
    Row("class of many clients: the server lacks it", SELECTION, RARE_RECALL, options={"changes": (LACKS_CLASS,)}),
    Row("rare class: the server lacks it", SELECTION, RARE_RECALL, options=RARE | {"changes": ("rare", LACKS_CLASS)}),
)
OTHER_ROWS = (
    Row("trigger: `mean`", "mean", SUCCESS, UNAWARE),
    Row("trigger: `median`", "median", SUCCESS, UNAWARE),
    Row("trigger: `loss_selection`", SELECTION, SUCCESS, UNAWARE),
    Row("trigger: filter and `loss_selection`", BOTH, SUCCESS, UNAWARE),
    *(
        Row(f"accuracy, 3 of 10 attack: {title}", rule, "accuracy", (OPT_IPM,), THIRD, seeds=SEARCH_SEEDS)
        for title, rule in (("`arc`, then `dnc`", "arc | dnc"), ("`flame`", "flame"), ("with the filter", FILTER))
    ),
    Row("no attack: change with `median`", "median", "accuracy", baseline=DEFAULT, decimals=1),
)
PROGRESS_ROWS = [
    Row(f"{title}: {name}", rule, metric, (attack,), options)
    for title, metric, attack, options in (
        (f"`{PLATEAU_ATTACK}`", "accuracy", PLATEAU_ATTACK, {}),
        ("3 of 10 send `sign_flip`", "accuracy", "sign_flip", THIRD),
        ("rare class", RARE_RECALL, "", RARE),
        ("no attack", "accuracy", "", {}),
    )
    for name, rule in (("default", DEFAULT), ("with `progress`", PROGRESS))
]
BOUNDED_ROWS = (
    Row("trigger: `bounded_mean`", BOUNDED, SUCCESS, UNAWARE),
    Row("trigger: with the filter", BOUNDED_FILTER, SUCCESS, UNAWARE),
    Row("trigger: with the filter, attacker knows it", BOUNDED_FILTER, SUCCESS, (*UNAWARE, ADAPTIVE)),
    Row("no attack: change with the filter", BOUNDED_FILTER, "accuracy", baseline=BOUNDED, decimals=1),
)
HARD_CASES = {
    f"1 or 2 of 10 send `{PLATEAU_ATTACK}`": Row("", "", "accuracy", (PLATEAU_ATTACK,)),
    "4 of 10 send `ipm(tau=3)`": Row("", "", "accuracy", ("ipm(tau=3)",), THIRD | {"attackers": 4}),
}

TABLES: dict[str, Table | AttackTable] = {
    "attacks": AttackTable("stacked", HARD_CASES),
    "progress": Table("accuracy, %", [*STACKED, *HELD_OUT], PROGRESS_ROWS),
    "trigger": Table("success of the trigger, %", [*MAIN], TRIGGER_ROWS),
    "bounded": Table("%", ["cnn", "digits", "mnist1d"], BOUNDED_ROWS),
    "accuracy": Table("accuracy, %", [*MAIN], (*THIRD_ROWS, *RARE_ROWS)),
    "peace": Table("no attack, %", [*MAIN], PEACE_ROWS),
    "held-out": Table("%", [*HELD_OUT], (*TRIGGER_ROWS, *THIRD_ROWS, *RARE_ROWS, *PEACE_ROWS)),
    "lasting": Table("success of the trigger, %", ["digits"], LASTING_ROWS),
    "limits": Table("%", [*LIMITS], LIMIT_ROWS),
    "server": Table("accuracy, %", ["digits"], SERVER_ROWS),
    "others": Table("%", ["digits"], OTHER_ROWS),
}
