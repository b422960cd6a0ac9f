"""The verdict of ranks is true in ordinary runs, and a healthy one gives no warning."""

import pickle
import re
import sys
from copy import deepcopy

import pytest

from byzflow.common.files.fault_file import RARE_SAMPLE, Fault
from byzflow.verdicts.ranks import judge_faults
from byzflow.verdicts.verdict import Verdict
from byzflow_lightning import RobustDDP
from byzflow_lightning.ddp.spawned_results import SpawnedCall
from byzflow_lightning.ddp.subclasses import keep_results
from byzflow_lightning.reducer.step_audit import Record
from tests.lightning.launcher_faults import FaultCase, check_fault_outcome

CALLBACKS = ["RobustDDP", "RankWatch"]
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")


def list_suspect_ranks(verdict):
    return [int(re.search(r"\d+", suspect)[0]) for suspect in verdict["suspects"]]


@pytest.fixture
def ordinary_run_reports(run_on_ranks):
    if sys.platform != "linux":
        pytest.skip("it forks, and sends signals")
    return run_on_ranks(3, "ordinary_runs")


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLBACKS)
def test_the_verdict_of_a_second_fold_forgets_the_first(ordinary_run_reports, name):
    first, second = ordinary_run_reports["verdicts"][f"{name}, folds"]
    assert list_suspect_ranks(first) == [1]
    assert (second["first_round"], second["last_round"], second["findings"]) == (1, 5, [])


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLBACKS)
def test_a_jump_in_a_short_run_is_told(ordinary_run_reports, name):
    assert list_suspect_ranks(ordinary_run_reports["verdicts"][f"{name}, jump"]) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["bad row", "RobustDDP, rare samples", "RankWatch, rare samples"])
def test_bad_or_rare_samples_blame_the_data(ordinary_run_reports, case):
    verdict = ordinary_run_reports["verdicts"][case]
    assert verdict["findings"] == []
    assert "sample" in verdict["training"]["data"]
    assert not verdict["advice"]  # it would be about a rank's device
    assert ordinary_run_reports["verdicts"]["suspects after rare samples"] == {}


def test_a_jump_after_a_rare_sample_makes_its_rank_suspect_again():
    place = {"time": "", "rank": 1, "host": "a", "device": "cpu", "count": 1, "evidence": "", "advice": ""}
    faults = [Fault(step=step, kind=kind, **place) for step, kind in ((5, "jump"), (9, RARE_SAMPLE), (300, "jump"))]
    assert [len(judge_faults(faults[:count]).suspects) for count in (1, 2, 3)] == [1, 0, 1]


@pytest.mark.slow
def test_a_healthy_training_with_torchmetrics_logs_only_its_rule_and_its_verdict(ordinary_run_reports):
    (level, rule), (_, headline) = ordinary_run_reports["healthy_log"]["records"]
    verdict = ordinary_run_reports["healthy_log"]["verdict"]
    assert level == "INFO"
    assert '"auto"' in rule
    assert [headline] == verdict["lines"]
    assert (verdict["participants"], verdict["findings"], verdict["is_compared"]) == (3, [], True)


@pytest.mark.slow
@linux_only
@pytest.mark.weekly
def test_the_headline_tells_that_a_lost_rank_has_ended_the_run(tmp_path):
    output = check_fault_outcome(FaultCase("ddp", "dead rank"), tmp_path, runs_baseline=False)
    assert "Verdict of steps 0 to 3: the run ended early, and 1 of 3 ranks stood out." in output
    assert re.findall(r"suspect: rank (\d)", output) == ["1"]


@pytest.mark.slow
@pytest.mark.parametrize(("place", "step"), [("step", 2), ("evaluation", 5)])
def test_slurm_requeues_with_a_checkpoint_that_resumes(ordinary_run_reports, place, step):
    job = ordinary_run_reports["requeued_jobs"][place]
    assert set(job["calls"]) == {"requeue 7"}
    assert (job["saved step"], job["has state"], job["in time"]) == (step, True, True)
    assert job["first"] == {"steps": 5, "new steps": 5, "equal": True}
    assert job["second"]["steps"] == 10 > job["second"]["new steps"]
    assert job["second"]["equal"]


def test_the_results_of_spawned_ranks_reach_their_callback_and_no_copy():
    robust = RobustDDP(f=1)
    copies = [deepcopy(robust), pickle.loads(pickle.dumps(robust))]
    verdict = Verdict(1, 7, 3)
    pickle.loads(pickle.dumps(SpawnedCall(robust._key, keep_results, Record(steps=7), verdict)))
    assert [callback.__verdict__() for callback in (robust, *copies)] == [verdict, None, None]
