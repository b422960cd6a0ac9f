"""Wherever a rank is lost, the restarted job ends with the weights, rates and checkpoints of an undisturbed one."""

import sys

import pytest

from tests.lightning.restart_loaders import needs_loaders
from tests.lightning.restarts import (
    EPOCHS,
    ERROR_TEXT,
    HOOKS,
    RANKS,
    SINGLE_HOOKS,
    Fault,
    Job,
    make_restart_check,
    read_saved_step,
    run_restart,
)
from tests.tiers import weekly_case, weekly_except

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals"),
    needs_loaders,
]
KINDS = ("hang", "kill")
# Each hook meets each epoch, each rank and both kinds.
FAULTS = [
    Fault(KINDS[(index + epoch) % 2], hook, epoch, (index + epoch) % RANKS)
    for index, hook in enumerate(HOOKS)
    for epoch in range(EPOCHS)
]
FAULTS += [Fault(kind, hook, epoch) for hook, epoch in SINGLE_HOOKS.items() for kind in KINDS]
TYPICAL = {("validation_step", 2), ("training_step", 1)}


@pytest.fixture(scope="module")
def check_restart(tmp_path_factory):
    return make_restart_check(tmp_path_factory)


@pytest.mark.parametrize("fault", weekly_except(FAULTS, [f for f in FAULTS if (f.hook, f.epoch) in TYPICAL]), ids=str)
def test_a_restart_loses_nothing(fault, check_restart):
    steps = read_saved_step(check_restart(Job(), fault))
    if fault.hook in HOOKS[1:]:
        assert steps >= 3 * fault.epoch + 1  # else a restart from the beginning would pass


@pytest.mark.parametrize(
    ("job", "fault", "steps"),
    [
        weekly_case(Job(loader="plain", extra="max_steps"), Fault("kill", "validation_step", 2), 8),
        weekly_case(Job(loader="plain"), Fault("kill", "training_step"), 4),
        weekly_case(Job(loader="unequal"), Fault("kill", "training_step"), 4),
        weekly_case(Job(loader="unequal"), Fault("kill", "validation_step"), 5),
        weekly_case(Job(loader="stream"), Fault("kill", "training_step"), 4),
        weekly_case(Job(loader="stream"), Fault("kill", "validation_step"), 5),
        weekly_case(Job(loader="stream"), Fault("kill", "on_train_epoch_start"), 3),
        weekly_case(Job("RankWatch"), Fault("hang", "training_step", rank=0), 4),
        weekly_case(Job("RankWatch"), Fault("kill", "validation_step", 2), 8),
        weekly_case(Job(extra="early stopping"), Fault("kill", "on_train_epoch_end"), 5),
        weekly_case(Job(extra="periodic"), Fault("kill", "training_step"), 4),
        weekly_case(Job(extra="periodic"), Fault("kill", "on_train_batch_end", 0), 1),
        weekly_case(Job(extra="manual"), Fault("kill", "training_step"), 4),
        weekly_case(Job(extra="verbose"), Fault("kill", "validation_step"), 5),
        weekly_case(Job(extra="verbose"), Fault("kill", "on_train_epoch_start"), 3),
        weekly_case(Job(extra="averaging"), Fault("kill", "validation_step"), 5),
        weekly_case(Job(extra="training metric"), Fault("kill", "validation_step"), 3),
        weekly_case(Job(), Fault("error", "on_validation_end", 2, rank=-1), 8),
        weekly_case(Job(), Fault("error", "on_train_batch_end", rank=-1), 4),
        weekly_case(Job(), Fault("sigterm", "training_step", 0), 1),
        weekly_case(Job(), Fault("sigterm", "on_train_epoch_end", 2), 9),
        weekly_case(Job(extra="uneven"), Fault("sigterm", "training_step", 2), 8),
        (Job(extra="uneven"), Fault("sigterm", "validation_step", 2, rank=2), 8),
    ],
    ids=str,
)
def test_other_jobs_and_endings_lose_nothing(job, fault, steps, check_restart):
    assert read_saved_step(check_restart(job, fault)) == steps


@pytest.mark.parametrize(
    "fault",
    [
        Fault("error", "on_train_batch_end", 1, 0, "own store"),
        weekly_case(Fault("error", "on_validation_end")),
        weekly_case(Fault("error", "on_fit_start", 0, 0, "own store")),
    ],
    ids=str,
)
def test_the_error_of_one_rank_reaches_the_log_and_the_fault_file(fault, check_restart):
    outcome = check_restart(Job(), fault)
    assert f"OSError: {ERROR_TEXT}" in outcome.output
    assert ERROR_TEXT in (outcome.folder / "faults.jsonl").read_text()
    assert "dead or stopped" not in outcome.output


@pytest.mark.weekly
def test_a_healthy_job_calls_its_hook_only_for_its_checkpoints(tmp_path):
    run_restart(Job(), None, tmp_path)
    assert len((tmp_path / "saves").read_text()) == RANKS * (2 * EPOCHS + 1)
