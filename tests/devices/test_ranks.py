"""RobustDDP, RobustReducer and RankWatch on the second device, whose process group takes no tensor of the CPU."""

import json
from pathlib import Path

import pytest

from tests.lightning.conftest import run_ranks
from tests.second_device import DEVICE, SIMULATED_DEVICE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(DEVICE != SIMULATED_DEVICE, reason="it counts waits, and breaks the device"),
]

# More waits than without byzflow: in a step, and in one that compares the replicas.
# RobustDDP saves the two waits of Lightning's broadcast of SIGTERM. With DDP, "auto" has one to check the shards.
EXTRA_WAITS = {
    "arc | caf": (-1, 0),
    "accidents": (-1, 0),
    "auto": (0, 1),
    "median": (-1, 0),
    "buffers": (0, 1),
    "loss scale": (0, 1),
    "buffers and loss scale": (1, 2),
    "auto, buffers and loss scale": (2, 3),
    "auto, a rank with NaN": (2, 3),
    "manual optimization": (0, 1),
    "a rank with NaN": (0, 1),
    "RankWatch, loss scale": (0, 0),
    "RobustDDP and RankWatch": (-1, 0),
    "FSDP2, 2 modules": (0, 0),
    "FSDP2, RankWatch": (0, 0),
    "FSDP1, 2 modules": (2, 2),
}
USUAL_STEP, COMPARED_STEP = 2, 3
WRAPPERS = ["DDP", "FSDP1", "FSDP1, CPU offload", "FSDP1, NO_SHARD", "FSDP1, NO_SHARD, CPU offload"]
WRAPPERS += ["FSDP2, hybrid", "FSDP2, CPU offload"]


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    file = tmp_path_factory.mktemp("ranks") / "out.json"
    run_ranks(file.parent, 3, "tests.devices.rank_scenarios", str(file))
    ends = [json.loads(Path(f"{file}.{rank}").read_text()) for rank in range(3)]
    return json.loads(file.read_text()) | {"ends": ends}


@pytest.fixture(scope="module")
def weekly_reports(tmp_path_factory):
    file = tmp_path_factory.mktemp("ranks") / "out.json"
    scenarios = ("twins", "environments", "sync_batch_norm_trainings")
    run_ranks(file.parent, 3, "tests.devices.rank_scenarios", str(file), *scenarios)
    return json.loads(file.read_text())


def test_the_host_waits_seldom(reports, capsys):
    totals = {
        name: {kind: [sum(step.values()) for step in steps] for kind, steps in counts.items()}
        for name, counts in reports["count_waits"].items()
    }
    with capsys.disabled():
        print("\nwaits in steps 0 to 4; step 3 compares the replicas, and step 4 is logged")
        for name, counts in totals.items():
            print(f"  {name:24} without byzflow {counts['plain']}, with it {counts['byzflow']}")
    extra = {
        name: tuple(counts["byzflow"][step] - counts["plain"][step] for step in (USUAL_STEP, COMPARED_STEP))
        for name, counts in totals.items()
    }
    assert extra == EXTRA_WAITS, {name: counts["byzflow"] for name, counts in reports["count_waits"].items()}
    for name in ("auto", "arc | caf"):
        assert totals[name]["byzflow"][4] == totals[name]["byzflow"][USUAL_STEP]


@pytest.mark.parametrize("name", WRAPPERS)
def test_each_kind_of_sharding_is_protected_and_watched(reports, name):
    report = reports["wrappers"][name]
    assert report["mean"] == report["robust"] == []
    assert report["rejected"] == {"1": 2}
    assert any(line.startswith("step 2: rank 1 (") and f"{SIMULATED_DEVICE}:0" in line for line in report["lines"])
    assert list(report["suspects"]) == ["1"]


@pytest.mark.weekly
def test_twins_have_their_results_on_the_device(weekly_reports):
    assert weekly_reports["twins"]
    for name, comparison in weekly_reports["twins"].items():
        assert comparison["differences"] == comparison["disagreements"] == comparison["not finite"] == [], name
        untrained, plain, attacked = comparison["losses"]
        assert untrained - attacked > 0.6 * (untrained - plain) > 0.1, name


@pytest.mark.weekly
@pytest.mark.parametrize(
    "name", ["refuse_float64", "default_device", "without_local_links", "without_gloo", "only_gloo"]
)
def test_the_environment_changes_no_result(weekly_reports, name):
    assert weekly_reports["environments"][name] == {"differences": [], "notices": int(name == "without_gloo")}


def test_replicas_are_healed_and_states_resume(reports):
    results = dict(reports["healing"])
    assert results.pop("state resumes") == [True, False]
    for name, result in results.items():
        assert len(set(result["replicas"])) == 1, name
        assert ["repaired from the majority" in line for line in result["lines"]] == [True] * ("sound" not in name), (
            name
        )
    assert results["low bit of exp_avg"]["replicas"] == results["sound"]["replicas"]
    assert results["scaler"]["scale"] == 1024


@pytest.mark.parametrize("way", ["overlap", "loss scale", "accumulation", "FSDP"])
def test_note_loss_rejects_a_loss_of_nan_with_a_finite_gradient(reports, way):
    assert reports["nan_losses"][way] == {"1": 1}


def test_a_large_buffer_goes_to_the_host_only_when_it_has_changed(reports):
    changes = reports["large_buffers"]
    assert [change["waits"] for change in changes.values()] == [2, 1, 2, 1]
    assert {value for change in changes.values() for value in change["values"]} == {1.0}


@pytest.mark.parametrize("end", ["suspects", "a later step", "an error", "exit"])
def test_a_watch_reports_late_with_the_step_of_the_fault(reports, end):
    early, lines = reports["late_reports"][end]
    assert early == []
    assert [line[:15] for line in lines] == ["step 2: rank 1 "]


def test_sync_batch_norm_is_batch_norm_on_the_joined_batch_of_the_healthy_ranks(reports):
    assert max(reports["sync_batch_norm_gaps"].values()) < 1e-5, reports["sync_batch_norm_gaps"]


@pytest.mark.weekly
@pytest.mark.parametrize("fault", ["NaN", "garbage"])
def test_sync_batch_norm_trains_beside_a_broken_rank(weekly_reports, fault):
    assert weekly_reports["sync_batch_norm_trainings"][fault]["accuracy"] > 0.9


def test_an_error_that_passes_skips_one_step_of_one_rank(reports):
    assert reports["bad_labels"]["passing"] == {"steps": 6, "rejected": {"1": 1}}


@pytest.mark.parametrize("place", ["in the step", "in validation", "FSDP", "RankWatch"])
def test_a_lasting_error_ends_the_run_and_is_reported(reports, place):
    report = reports["bad_labels"][place]
    (fault,) = report["faults"]
    assert "lasting error" in fault["evidence"]
    assert "device-side assert" in fault["evidence"]
    assert "label" in fault["advice"]
    assert report["errors"]


def test_all_ranks_end_when_one_has_a_lasting_error(reports):
    first, broken, last = reports["ends"]
    assert any(error.startswith("ByzflowError: rank 1 ") and "lasting error" in error for error in broken["errors"])
    assert [(fault["rank"], fault["step"]) for fault in broken["faults"]] == [(1, 2)]
    assert first["errors"]
    assert last["errors"]
    assert [(fault["rank"], fault["kind"]) for fault in first["faults"]] == [(1, "lost")]
    assert last["faults"] == []
