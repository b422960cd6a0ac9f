"""For pairwise combinations of launchers, options and faults, RobustDDP ends at least as well as plain DDP."""

import sys
from dataclasses import astuple
from itertools import combinations, product

import pytest

from tests.lightning.launcher_faults import FaultCase, check_fault_outcome
from tests.lightning.preemptions import check_resumes_after_preemptions
from tests.lightning.shutdowns import assert_all_ranks_failed, run_shutdown_cases
from tests.tiers import weekly_except

SPAWNED_WITH_NAN = FaultCase("ddp_spawn", "NaN", 2, True, "bf16-mixed", 2)
FAULT_CASES = [
    FaultCase("ddp", "NaN", 0, False, "32-true", 1),
    FaultCase("ddp", "error", 2, True, "bf16-mixed", 1),
    FaultCase("ddp", "dead rank", 0, True, "32-true", 2),
    FaultCase("ddp", "SIGTERM", 2, False, "bf16-mixed", 2),
    SPAWNED_WITH_NAN,
    FaultCase("ddp_spawn", "error", 0, True, "32-true", 2),
    FaultCase("ddp_spawn", "dead rank", 2, False, "bf16-mixed", 1),
    FaultCase("ddp_spawn", "SIGTERM", 0, False, "32-true", 1),
    FaultCase("torchrun", "NaN", 0, True, "bf16-mixed", 1),
    FaultCase("torchrun", "error", 2, False, "32-true", 2),
    FaultCase("torchrun", "dead rank", 0, False, "bf16-mixed", 2),
    FaultCase("torchrun", "SIGTERM", 2, True, "32-true", 1),
]


def test_the_cells_cover_each_pair_of_values():
    columns = zip(*map(astuple, FAULT_CASES), strict=True)
    for first, second in combinations(columns, 2):
        assert set(zip(first, second, strict=True)) == set(product(first, second))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
@pytest.mark.parametrize("case", weekly_except(FAULT_CASES, [SPAWNED_WITH_NAN]), ids=str)
def test_robust_ddp_ends_at_least_as_well_as_plain_ddp(case, tmp_path):
    check_fault_outcome(case, tmp_path)


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
def test_torchrun_with_loader_workers_resumes_after_each_of_20_stops(tmp_path):
    check_resumes_after_preemptions(tmp_path, 20)


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
def test_no_process_outlives_any_of_20_kills_of_a_worker(tmp_path):
    for report in run_shutdown_cases(tmp_path, [f"killed worker:{seed}" for seed in range(20)]).values():
        assert_all_ranks_failed(report, "RuntimeError: DataLoader worker")
