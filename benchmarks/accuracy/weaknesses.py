"""Repeat the runs in which "auto" was weakest, on other seeds.

    python -m benchmarks.accuracy.weaknesses SEED ... [--json]

Cells are points behind the oracle: the mean, and the range over the seeds.
"""

import argparse
import json
import sys
from functools import cache
from statistics import fmean

from byzflow.benchmark.drawn.cases import get_oracle_case
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import Figures, run_cell
from byzflow.benchmark.drawn.tasks import draw_tasks
from byzflow.benchmark.tables import format_table
from byzflow.registry.auto import ADVISED

WITH_F = (
    ("SGD", "flipped labels"),
    ("SGD", "noisy poisoned_fl"),
    ("raw table", "one answer in a tenth"),
    ("SGD", "outside the sample"),
    ("own classes", "outside the sample"),
    ("own classes", "no attack"),
    ("other inputs", "no attack"),
    ("own head", "no attack"),
)
WITH_VALIDATION = (
    ("fast head", "one answer in a tenth"),
    ("forecast", "one answer in small arrays"),
    ("long", "reversed small arrays"),
    ("skewed validation", "weakly reversed"),
    ("skewed Adam", "one answer in small arrays"),
    ("LoRA", "no attack"),
    ("skewed Adam", "no attack"),
    ("skewed validation", "no attack"),
    ("own classes", "no attack"),
    ("other inputs", "no attack"),
    ("own head", "no attack"),
)
SETUPS: dict[str, tuple[str, bool | str, tuple[tuple[str, str], ...]]] = {
    "f": (ADVISED["server"], False, WITH_F),
    "validation": (ADVISED["minority"], WITHOUT_F, WITH_VALIDATION),
}


@cache
def train_scenario(seed: int, scenario: str, rule: str, case: str, validation: bool | str = False) -> Figures:
    task = next(task for task in draw_tasks("server", seed) if task.scenario == scenario)
    return run_cell(task, rule, case, validation)


def measure_gaps(seed: int, scenario: str, rule: str, case: str, validation: bool | str) -> tuple[float, float]:
    """Return the gap of the pooled score, and that of the worst site."""
    oracle = train_scenario(seed, scenario, "mean", get_oracle_case(case))
    robust = train_scenario(seed, scenario, rule, case, validation)
    assert oracle.worst_site is not None
    assert robust.worst_site is not None
    return oracle.score - robust.score, oracle.worst_site - robust.worst_site


def format_range(gaps: tuple[float, ...]) -> str:
    return f"{fmean(gaps):z.1f} ({min(gaps):z.0f} to {max(gaps):z.0f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    results = {}
    rows = []
    for setup, (rule, validation, runs) in SETUPS.items():
        for scenario, case in runs:
            title = f"{setup}, {scenario}, {case}"
            print(title, file=sys.stderr)
            results[title] = [measure_gaps(seed, scenario, rule, case, validation) for seed in options.seeds]
            rows.append([setup, scenario, case, *map(format_range, zip(*results[title], strict=True))])
    header = ['`"auto"` with', "task", "attack", "pooled score", "worst site"]
    print(json.dumps(results) if options.json else format_table(header, rows))


if __name__ == "__main__":
    main()
