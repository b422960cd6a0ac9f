"""A lost rank is named, and its job restarts without loss, although hosts run ahead of GPUs that raise no error.

With `make test-device DEVICE=cuda`, the ranks run on real GPUs, with NCCL. With fewer than three, they share one.
"""

import sys

import pytest

from tests.devices.cpu_comparison import needs_simulation
from tests.lightning.restart_loaders import needs_loaders
from tests.lightning.restarts import ERROR_TEXT, Fault, Job, make_restart_check, read_saved_step
from tests.second_device import DEVICE, SIMULATED_DEVICE
from tests.tiers import weekly_case

HAS_DEVICES = DEVICE == SIMULATED_DEVICE or DEVICE.startswith("cuda")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals"),
    pytest.mark.skipif(not HAS_DEVICES, reason="it needs a GPU"),
    needs_loaders,
]


@pytest.fixture(scope="module")
def check_restart(tmp_path_factory):
    return make_restart_check(tmp_path_factory)


@pytest.mark.parametrize(
    ("tool", "extra", "fault", "steps"),
    [
        weekly_case("RobustDDP", "", Fault("kill", "training_step", site="remote"), 4),
        ("RankWatch", "", Fault("hang", "training_step", rank=2), 4),
        weekly_case("RobustDDP", "", Fault("hang", "validation_step", 2), 8),
        weekly_case("RobustDDP", "", Fault("hang", "training_step", rank=0), 4),
        weekly_case("RobustDDP", "synced", Fault("hang", "training_step"), 4),
        weekly_case("RobustDDP", "", Fault("kill", "training_step", rank=0), 4),
        weekly_case("RobustDDP", "", Fault("kill", "training_step", rank=0, site="own store"), 4),
        weekly_case("RankWatch", "", Fault("hang", "validation_step", 2), 8),
        weekly_case("RankWatch", "", Fault("hang", "on_train_epoch_end", rank=0), 5),
        weekly_case("RankWatch", "", Fault("kill", "training_step", rank=0, site="remote"), 4),
    ],
    ids=str,
)
def test_a_lost_host_is_named_and_its_job_restarts(tool, extra, fault, steps, check_restart):
    assert read_saved_step(check_restart(Job(tool, extra=extra, device=DEVICE), fault)) == steps


@pytest.mark.weekly
@pytest.mark.parametrize("rank", [0, 1])
def test_a_failed_rank_is_named_with_its_error(rank, check_restart):
    outcome = check_restart(Job("RankWatch", device=DEVICE), Fault("error", "training_step", rank=rank))
    assert read_saved_step(outcome) == 4
    assert ERROR_TEXT in (outcome.folder / "faults.jsonl").read_text()


@needs_simulation
@pytest.mark.parametrize(
    ("tool", "extra", "hook", "steps"),
    [
        ("RobustDDP", "synced", "training_step", 4),
        weekly_case("RobustDDP", "", "training_step", 4),
        weekly_case("RobustDDP", "", "validation_step", 5),
        weekly_case("RobustDDP", "synced", "backward", 4),
        weekly_case("RankWatch", "", "training_step", 4),
        weekly_case("RankWatch", "", "validation_step", 5),
        weekly_case("RankWatch", "full device", "backward", 4),
    ],
)
def test_a_hung_gpu_is_named_and_its_job_restarts(tool, extra, hook, steps, check_restart):
    outcome = check_restart(Job(tool, extra=extra, device=DEVICE), Fault("hung kernel", hook))
    assert "the others wait for its device" in outcome.output
    assert read_saved_step(outcome) == steps
