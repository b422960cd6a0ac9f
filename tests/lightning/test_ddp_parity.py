"""Without faults, "mean" and "auto" train as plain DDP and FSDP do. The default aggregator tolerates a faulty rank."""

import re

import pytest

from tests.lightning.conftest import ROOT, run_python
from tests.lightning.shared_ranks import run_scenario_once
from tests.lightning.twins.evaluation import METRIC_SOURCES
from tests.lightning.twins.harness import list_differences, list_programs
from tests.lightning.twins.loops import LOOPS, compare_loop
from tests.lightning.twins.programs import TYPICAL_PROGRAMS
from tests.tiers import weekly_case, weekly_except

pytestmark = pytest.mark.slow

TYPICAL = {"ddp": TYPICAL_PROGRAMS, "fsdp": ("accumulation", "clip norm", "logged torchmetrics")}
PARITY_CASES = weekly_except(
    [(kind, name) for kind in TYPICAL for name in list_programs(kind)],
    [(kind, name) for kind in TYPICAL for name in TYPICAL[kind]],
)
TYPICAL_LOOPS = ("attach alone", "overlap", "buffers", "fully_shard", "accumulation", "GradScaler", "Fabric")
TYPICAL_LOOPS += ("Fabric with two models",)
PARITY_CASES += weekly_except([("loop", name) for name in LOOPS], [("loop", name) for name in TYPICAL_LOOPS])

# With f > 0, these parts of an outcome may differ from plain DDP's, which takes them from rank 0.
AGREED_METRICS = {"metrics", "logged"}
AGREED_BUFFERS = {"buffers", "checkpoint"}
DIFFERENT_WITH_AUTO = {
    **dict.fromkeys(("buffers of inf and nan", "codebook", "weight averaging"), AGREED_BUFFERS),
    "batch norm": AGREED_METRICS | AGREED_BUFFERS,
}


@pytest.fixture
def loop_reports(run_on_ranks):
    return run_on_ranks(3, "twins.loops")


def get_program_report(run_on_ranks, kind, name):
    """Return the report of a program. The typical ones share one start of the ranks, and the others another."""
    names = TYPICAL[kind]
    if name not in names:
        names = [other for other in list_programs(kind) if other not in names]
    return run_on_ranks(3, "twins.harness", kind, *names)[name]


@pytest.fixture(params=PARITY_CASES, ids=": ".join)
def parity_report(request, run_on_ranks):
    kind, name = request.param
    return run_scenario_once(3, compare_loop, name) if kind == "loop" else get_program_report(run_on_ranks, kind, name)


def test_with_the_mean_all_is_as_without_byzflow(parity_report):
    assert parity_report["differences"] == []
    untrained, trained, _ = parity_report["losses"]
    assert trained < untrained - 0.2


@pytest.mark.parametrize("name", weekly_except(list_programs("ddp"), TYPICAL_PROGRAMS))
def test_with_auto_healthy_ranks_train_as_without_byzflow(run_on_ranks, name):
    lines = get_program_report(run_on_ranks, "ddp", name)["differences with auto"]
    parts = {line.partition(":")[0].split("/")[1] for line in lines}
    assert parts <= DIFFERENT_WITH_AUTO.get(name, set()), lines


@pytest.mark.parametrize("name", weekly_except(LOOPS, TYPICAL_LOOPS))
def test_with_auto_a_loop_differs_only_in_buffers(name):
    lines = run_scenario_once(3, compare_loop, name)["differences with auto"]
    assert [line for line in lines if "running_" not in line and "/positive" not in line] == []


def test_beside_a_bad_rank_all_agree_on_a_sound_result(parity_report):
    """With NaN, one of three gradients counts as zero, so that the few steps go less far."""
    assert parity_report["disagreements"] == []
    assert parity_report["not finite"] == []
    assert parity_report["reductions"] > 0
    untrained, plain, attacked = parity_report["losses"]
    assert untrained - attacked > 0.6 * (untrained - plain)


def test_the_harness_sees_differences():
    expected = {"a": [1.0, float("nan")], "b": "x", "c": {"d": 1}}
    assert list_differences(expected, expected) == []
    assert len(list_differences(expected, {"a": [1.001, 0.0], "b": "y", "c": {"e": 1}})) == 4


@pytest.mark.parametrize("way", ["after", "overlap", "fully_shard"])
def test_a_loop_without_reduce_skips_a_step_in_which_all_ranks_have_nan(loop_reports, way):
    assert loop_reports["skipped_steps"][way] == {"moved": [True, False, True], "finite": True, "skipped": 1}


@pytest.mark.parametrize("aggregator", ["arc | caf", "momentum | median"])
def test_reduce_gives_the_aggregate_of_each_ranks_own_sum_by_optimizer(loop_reports, aggregator):
    assert loop_reports["reduced_steps"][aggregator] == 0
    assert loop_reports["reduced_steps"][f"{aggregator} steps"] == 6


def test_a_gradient_that_no_optimizer_takes_is_no_step(loop_reports):
    assert loop_reports["alternating_steps"] == 4


def test_a_loop_without_reduce_resumes_with_the_aggregators_state(loop_reports):
    assert loop_reports["resumes_without_reduce"] == [True, False]


def test_buffers_are_those_of_rank_0_unless_it_is_an_outlier(loop_reports):
    assert set(loop_reports["agreed_buffers"]["peace"].values()) == {0}
    owners = loop_reports["agreed_buffers"]["lies"]
    assert {owners[name] for name in ("codes", "counts", "flags", "mask")} == {1}


def test_a_watch_among_fabrics_callbacks_sees_all_models(loop_reports):
    assert loop_reports["watched_in_fabric"] == [1]


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("partly sharded", "last.weight.*outside"),
        ("partly replicated", "last.weight.*outside"),
        ("compiled alone", "Network is not distributed"),
        ("twice", "communication hook"),
        ("join", "DDP's join"),
        ("scaler with FSDP", "FSDP.*loss scale"),
    ],
)
def test_setups_whose_replicas_would_diverge_are_refused(loop_reports, case, message):
    assert re.search(message, loop_reports["refusals"][case])


@pytest.mark.parametrize(
    ("change", "figures"),
    [
        ("clip", ([2 / 3, 1 / 3], [0.002, 1])),
        ("clip that the aggregate does not reach", ([2 / 3, 500 / 3], [2 / 3, 1000 / 3])),
        ("replace", ([2 / 3, 1 / 3], [1, 1])),
        ("data", ([2 / 3, 1 / 3], [2 / 3, 1])),
        ("one rank, late", ([5 / 3, 1003 / 3], [17 / 9, 1009 / 9])),
        ("unscale and clip", ([2 / 3, 1 / 3], [0.002, 1])),
        ("accumulate and clip", ([2 / 3, 1 / 3], [0.002, 1])),
    ],
)
def test_a_loop_changes_the_aggregate_or_with_an_option_its_own_gradient(loop_reports, change, figures):
    gradients = loop_reports["upgrades"][change]
    assert gradients["reduce"] == pytest.approx(figures[0], rel=1e-4)
    assert gradients["None"] == gradients["backward"] == pytest.approx(figures[1], rel=1e-4)


def test_the_median_of_a_buffer_is_an_option(loop_reports):
    assert loop_reports["upgrades"]["buffer"] == {"None": 2, "select": 2, "median": 4}


def test_overlap_refuses_to_aggregate_in_reduce(loop_reports):
    assert "aggregate_in='reduce'" in loop_reports["upgrades"]["overlap"]


@pytest.mark.parametrize("setup", ["callback", "strategy", "watch", "workers"])
def test_a_module_that_is_saved_during_fit_holds_nothing_of_byzflow(loop_reports, setup):
    saved = loop_reports["upgrades"]["saved"][setup]
    assert saved["copies"] >= 12
    assert saved["traces"] == saved["left"] == []


@pytest.fixture
def evaluation_reports(run_on_ranks):
    return run_on_ranks(3, "twins.evaluation")


def test_sums_counts_and_scores_are_exact_without_an_attack(evaluation_reports):
    assert list(evaluation_reports["in_peace"].values()) == [[]] * 4


@pytest.mark.parametrize("feed", METRIC_SOURCES)
def test_a_malicious_rank_neither_stops_the_run_nor_chooses_its_checkpoint(evaluation_reports, feed):
    assert evaluation_reports["steered"][feed] == {
        "epochs": 4,
        "best": "epoch=2.ckpt",
        "score": 27 if feed == "sum" else 0.9,
    }


def test_metrics_that_are_computed_within_steps_wait_for_no_failed_rank(evaluation_reports):
    """Of 72 + 45 samples, rank 1 misses a batch of 8 and one of 7."""
    assert evaluation_reports["computed_in_steps"] == {"differences": [], "total": 102}


@pytest.mark.parametrize(("case", "samples"), [("empty", 41), ("fsdp", 45)])
def test_each_sample_of_unequal_shards_counts_once(evaluation_reports, case, samples):
    assert evaluation_reports["unequal_shards"][case] == [{"counted": samples, "summed": samples}] * 3


@pytest.mark.parametrize("module", ["Shards", "ManualShards"])
def test_hooks_get_real_batches_where_a_rank_has_run_out_of_data(evaluation_reports, module):
    assert evaluation_reports["unequal_shards"][module] == [3, 2, True]


@pytest.mark.parametrize(
    "name",
    [
        "attention_mask_and_batch_norm",
        weekly_case("codebook_in_a_buffer"),
        weekly_case("counts_of_torchmetrics"),
        weekly_case("own_loop_with_grad_scaler"),
        weekly_case("predict_every_sample"),
        weekly_case("two_pass_optimizer"),
    ],
)
def test_programs_of_users_get_their_right_result(name, tmp_path):
    run_python(tmp_path, str(ROOT / "tests" / "data" / "inputs" / "programs" / f"{name}.py"))
