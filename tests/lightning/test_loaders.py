"""RobustDDP works with any data loader, and ends the run at once where it cannot skip a step."""

import pickle
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from torch._utils import ExceptionWrapper

from byzflow.errors import format_error
from tests.lightning.endings import CASES, RANKS, STEP, check_failure, run_cases
from tests.lightning.mishaps import ERROR_TEXT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
# A CombinedLoader's wrapper of [1, 2], as version 0.4 pickled it
OLD_WRAPPER = (
    b"\x80\x02cbyzflow_lightning.ddp.loaders\nSizedLoader\nq\x00)\x81q\x01}q\x02(X\x06\x00\x00\x00"
    b"loaderq\x03]q\x04(K\x01K\x02eX\x06\x00\x00\x00lengthq\x05K\x02X\x0f\x00\x00\x00should_contin"
    b"ueq\x06c__builtin__\nbool\nq\x07ub."
)


@pytest.fixture
def loaders(on_ranks, monkeypatch):
    if not (Path(sys.prefix, "loaders").is_dir() or find_spec("torchdata")):
        pytest.skip("torchdata and datasets are not there: make .venv/ready-dev")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    return on_ranks(RANKS, "loaders")


@pytest.fixture(scope="module")
def endings(tmp_path_factory):
    return run_cases(tmp_path_factory.mktemp("endings"), CASES)


@pytest.mark.slow
def test_a_resumed_rank_sees_the_samples_of_plain_ddp(loaders):
    for name, runs in loaders["resumed"].items():
        assert runs["robust"] == runs["plain"], name
    first_epochs = [batch for seen in loaders["resumed"]["stateful"]["robust"]["seen"] for batch in seen[:10]]
    assert sorted(first_epochs) == [[sample] for sample in range(30)]
    for seen in loaders["resumed"]["streaming"]["robust"]["seen"]:
        assert seen[4]["sample"] > seen[3]["sample"]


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
def test_a_rank_skips_only_the_batches_that_it_lacks(loaders, case, seen):
    report = loaders["survived"][case]
    assert (report["steps"], report["seen"]) == (5, seen)
    assert ("OSError: cannot read the file" in report["faults"]) == (len(seen) == 4)


@pytest.mark.slow
def test_the_user_keeps_the_loader(loaders):
    assert list(loaders["untouched"].values()) == [True] * 5, loaders["untouched"]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["error in the exchange", "functional collective", "compiled collective"])
def test_an_error_for_which_others_wait_ends_all_ranks(endings, case):
    check_failure(endings[case], f"ValueError: {ERROR_TEXT}")


@pytest.mark.slow
def test_a_killed_worker_ends_all_ranks(endings):
    check_failure(endings["killed worker"], "RuntimeError: DataLoader worker")


@pytest.mark.slow
def test_a_stuck_worker_ends_with_its_rank(endings):
    report = endings["stuck worker"]
    assert (report["all processes ended"], report["codes"]) == (True, [0] * RANKS), report["log"]
    assert "timed out" in report["log"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "step", "is_resumable"),
    [
        ("with a subclass", STEP + 1, True),
        ("with earlier workers", STEP + 1, False),
        ("while all fetch", STEP, True),
        ("while one fetches", STEP + 1, True),
        ("in validation", 2, False),
    ],
)
def test_ranks_save_a_checkpoint_after_sigterm_has_killed_their_workers(endings, case, step, is_resumable):
    report = endings[f"SIGTERM {case}"]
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


def test_a_pickled_wrapper_of_an_earlier_version_opens():
    assert list(pickle.loads(OLD_WRAPPER)) == [1, 2]
