"""The usual options, crossed with the usual mishaps: in each cell, RobustDDP ends at least as well as plain DDP."""

import sys
from dataclasses import astuple
from itertools import combinations, product

import pytest

from tests.lightning.endings import check_failure, run_cases
from tests.lightning.mishaps import Cell, check_cell
from tests.lightning.stops import check_stops
from tests.tiers import weekly_except

SPAWNED_WITH_NAN = Cell("ddp_spawn", "NaN", 2, True, "bf16-mixed", 2)
CELLS = [
    Cell("ddp", "NaN", 0, False, "32-true", 1),
    Cell("ddp", "error", 2, True, "bf16-mixed", 1),
    Cell("ddp", "dead rank", 0, True, "32-true", 2),
    Cell("ddp", "SIGTERM", 2, False, "bf16-mixed", 2),
    SPAWNED_WITH_NAN,
    Cell("ddp_spawn", "error", 0, True, "32-true", 2),
    Cell("ddp_spawn", "dead rank", 2, False, "bf16-mixed", 1),
    Cell("ddp_spawn", "SIGTERM", 0, False, "32-true", 1),
    Cell("torchrun", "NaN", 0, True, "bf16-mixed", 1),
    Cell("torchrun", "error", 2, False, "32-true", 2),
    Cell("torchrun", "dead rank", 0, False, "bf16-mixed", 2),
    Cell("torchrun", "SIGTERM", 2, True, "32-true", 1),
]


def test_the_cells_cover_each_pair_of_values():
    columns = zip(*map(astuple, CELLS), strict=True)
    for first, second in combinations(columns, 2):
        assert set(zip(first, second, strict=True)) == set(product(first, second))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
@pytest.mark.parametrize("cell", weekly_except(CELLS, [SPAWNED_WITH_NAN]), ids=str)
def test_robust_ddp_ends_at_least_as_well_as_plain_ddp(cell, tmp_path):
    check_cell(cell, tmp_path)


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
def test_torchrun_with_loader_workers_resumes_after_each_of_20_stops(tmp_path):
    check_stops(tmp_path, 20)


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
def test_no_process_outlives_any_of_20_kills_of_a_worker(tmp_path):
    for report in run_cases(tmp_path, [f"killed worker:{seed}" for seed in range(20)]).values():
        check_failure(report, "RuntimeError: DataLoader worker")
