"""RobustDDP works with any data loader, and ends the run at once where it cannot skip a step."""

import sys

import pytest
from torch._utils import ExceptionWrapper

from byzflow.errors import format_error
from tests.lightning.launcher_faults import ERROR_TEXT
from tests.lightning.restart_loaders import HAS_LOADERS, NO_LOADERS
from tests.lightning.shutdowns import EVENT_STEP, RANKS, assert_all_ranks_failed, run_shutdown_cases
from tests.tiers import weekly_case

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
# A CombinedLoader's wrapper of [1, 2], as version 0.4 pickled it


@pytest.fixture
def loader_reports(run_on_ranks, monkeypatch):
    if not HAS_LOADERS:
        pytest.skip(NO_LOADERS)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    return run_on_ranks(RANKS, "loaders")


@pytest.fixture
def run_shutdown(tmp_path):
    return lambda case: run_shutdown_cases(tmp_path, [case])[case]


@pytest.mark.slow
def test_a_resumed_rank_sees_the_samples_of_plain_ddp(loader_reports):
    for name, runs in loader_reports["resumed"].items():
        assert runs["robust"] == runs["plain"], name
    first_epochs = [
        batch for batches in loader_reports["resumed"]["stateful"]["robust"]["batches"] for batch in batches[:10]
    ]
    assert sorted(first_epochs) == [[sample] for sample in range(30)]
    for batches in loader_reports["resumed"]["streaming"]["robust"]["batches"]:
        assert batches[4]["sample"] > batches[3]["sample"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "seen"),
    [
        ("worker's error", [0, 1, 3, 4]),
        ("one of two loaders", [[0, 0], [1, 1], [3, 3], [4, 4]]),
        ("loaded in the setup", [0, 1, 3, 4]),
        ("no data", []),
        ("only validation gathers", [0, 1]),
    ],
)
def test_a_rank_skips_only_the_batches_that_it_lacks(loader_reports, case, seen):
    report = loader_reports["survived"][case]
    assert (report["steps"], report["batches"]) == (5, seen)
    assert ("OSError: cannot read the file" in report["faults"]) == (len(seen) == 4)


@pytest.mark.slow
def test_the_user_keeps_the_loader(loader_reports):
    assert list(loader_reports["untouched"].values()) == [True] * 5, loader_reports["untouched"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", ["error in the exchange", weekly_case("functional collective"), weekly_case("compiled collective")]
)
def test_an_error_for_which_others_wait_ends_all_ranks(run_shutdown, case):
    has_made_step = "collective" not in case  # the others fail in their first step, so there is nothing to save
    assert_all_ranks_failed(run_shutdown(case), f"ValueError: {ERROR_TEXT}", is_saved=has_made_step)


@pytest.mark.slow
def test_a_killed_worker_ends_all_ranks(run_shutdown):
    assert_all_ranks_failed(run_shutdown("killed worker"), "RuntimeError: DataLoader worker")


@pytest.mark.slow
@pytest.mark.weekly
def test_a_stuck_worker_ends_with_its_rank(run_shutdown):
    report = run_shutdown("stuck worker")
    assert (report["all processes ended"], report["codes"]) == (True, [0] * RANKS), report["log"]
    assert "timed out" in report["log"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "step", "is_resumable"),
    [
        weekly_case("with a subclass", EVENT_STEP + 1, True),
        weekly_case("with earlier workers", EVENT_STEP + 1, False),
        ("while a worker has a lock", EVENT_STEP + 1, False),
        weekly_case("while all fetch", EVENT_STEP, True),
        ("while one fetches", EVENT_STEP + 1, True),
        weekly_case("in validation", 1, False),
    ],
)
def test_ranks_save_a_checkpoint_after_sigterm_has_killed_their_workers(run_shutdown, case, step, is_resumable):
    report = run_shutdown(f"SIGTERM {case}")
    assert report["all processes ended"], report["log"]
    assert set(report["codes"]) <= {0, 143}, report["log"]
    assert (report["step"], report["has state"], report["validated"]) == (step, True, False)
    assert report["loader states"] == ([{"done": step}] if is_resumable else [])
    assert "DataLoader worker" not in report["log"]


@pytest.mark.parametrize("original", [KeyError("label"), ValueError("two\n  lines")], ids=repr)
def test_the_error_of_a_worker_is_reported_without_its_traceback(original):
    try:
        raise original from OSError("an earlier one")
    except Exception:
        wrapper = ExceptionWrapper(where="in DataLoader worker process 0")
    with pytest.raises(type(original)) as raised:
        wrapper.reraise()
    assert format_error(raised.value) == format_error(original)
