"""RobustDDP in real processes: equal to plain DDP with the mean, right under attack, refused where it cannot be."""

import re
import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.lightning import ddp_scenarios as scenarios
from tests.lightning import feature_matrix
from tests.lightning.aggregate_bounds import measure_all_aggregators, measure_typical_aggregators
from tests.lightning.callback_decisions import FAULTS, collect_callback_decisions
from tests.lightning.example_modules import run_ddp_example, train_all_modules
from tests.lightning.feature_matrix import train_under_attacks
from tests.lightning.shared_ranks import call_on_ranks, run_scenario_once
from tests.tiers import weekly_case, weekly_except

ROOT = Path(__file__).parents[2]
Report = dict[str, Any]
FAULTS_OF_RANKS = list(product(FAULTS, (0, 3)))  # the first rank writes the checkpoints
pytestmark = pytest.mark.slow


def run_scenario(scenario: Callable[..., Any], *arguments: Any) -> Any:
    """Return a scenario's report in the types of JSON. Of four ranks, the healthy ones have a majority."""
    return run_scenario_once(4, scenario, *arguments)


@pytest.mark.parametrize("ranks", [2, weekly_case(4)])
def test_the_mean_is_plain_ddp_for_every_feature_and_mechanism(ranks: int) -> None:
    """17 features, in up to 3 ways to exchange gradients: equal to 1e-6, with identical replicas."""
    if ranks == 2:
        feature_reports = call_on_ranks(ranks, feature_matrix.compare_features_between_machines)
    else:
        feature_reports = call_on_ranks(ranks, feature_matrix.compare_features_with_ddp, list(feature_matrix.FEATURES))
    assert len(feature_reports) in (3 * 3, 17 * 2 - 4 + 3)
    for name, report in feature_reports.items():
        assert report["difference"] <= 1e-6, name
        assert report["moved"] > 1e-3, name
        assert report["identical"], name


@pytest.mark.parametrize("attack", [weekly_case("foe(tau=10)"), "alie(z=40)", "flipped loss"])
def test_one_attacker_of_four_ruins_the_mean_and_nothing_else(attack: str) -> None:
    report = {name: run for name, run in run_scenario(train_under_attacks).items() if name.startswith(attack)}
    assert len(report) >= 2
    for name, run in report.items():
        assert run["identical"], name
        assert (run["accuracy"] < 0.7) == name.endswith("/ mean"), name


def test_an_attacker_is_named_though_its_gradients_are_finite() -> None:
    report = run_scenario(train_under_attacks)["flipped loss / arc | caf"]
    assert report["ignored"]["3"] > 0.9 * report["steps"]
    (line,) = [line for line in run_scenario(scenarios.collect_logger_output)["log"] if line.startswith("epoch 1")]
    assert re.search(r"rank 3\b.*\b100%", line)
    *_, weights, headline, finding, advice = run_scenario(scenarios.collect_logger_output)["log"]
    assert re.search(r"weights\D*10 steps\D*rank 3 0\.000", weights)
    assert re.search(r"steps 0 to 9\D*1 of 4 ranks", headline)
    assert re.search(r"low share\D*rank 3\D*0%", finding)
    assert "cannot tell an attacker" in advice


def test_rank_watch_warns_of_a_training_that_was_too_short() -> None:
    verdict, line = run_scenario(scenarios.watch_short_training)
    assert verdict.startswith("Verdict of steps 0 to ")
    assert re.search(r"2 comparisons.*need 20.*every=1", line)


@pytest.mark.parametrize("case", ["nan / mean", "nan / None", "absent / mean", "absent / median"])
def test_a_broken_rank_is_rejected_and_named(case: str) -> None:
    """By the mean too."""
    report = run_scenario(train_under_attacks)[case]
    assert report["accuracy"] > 0.9
    assert report["identical"]
    assert report["rejected"] == {"3": report["steps"]}


@pytest.mark.parametrize(
    ("scenario", "min_rules"), [(measure_typical_aggregators, 5), weekly_case(measure_all_aggregators, 21)]
)
def test_whatever_honest_ranks_do_an_attacker_gets_no_further(scenario: Any, min_rules: int) -> None:
    """Every aggregator x attack x accident: within what honest gradients and zero span."""
    report = {name: run for name, run in run_scenario(scenario).items() if isinstance(run, dict)}
    assert {"arc | caf", "nnm | trimmed_mean", "median", "geometric_median"} <= report.keys()
    assert len(report) >= min_rules
    for name, run in report.items():
        assert run["outside"] <= 1, (name, run["at"])  # signs and clipped vectors have a length of their own
        assert run["identical"], name


def test_half_precision_goes_on_with_a_nan_rank() -> None:
    report = run_scenario(train_under_attacks)["16-mixed nan / median"]
    assert report["accuracy"] > 0.9
    assert report["identical"]  # the loss scale too
    assert report["scale"] == 1024


def test_more_overflows_than_f_lower_the_scale_on_every_rank_to_1_at_most() -> None:
    """A rank that always has NaN does not stop the run."""
    report = run_scenario(train_under_attacks)["16-mixed nan / mean"]  # f = 0
    assert report["identical"]
    assert report["scale"] == 1
    assert report["accuracy"] > 0.5  # after ten steps that lower the scale, and five more


def test_buckets_do_not_change_the_rule() -> None:
    assert run_scenario(scenarios.compare_overlap_modes)["difference"] <= 1e-6
    assert run_scenario(scenarios.compare_overlap_modes)["identical"]


def test_large_gradients_need_no_new_torch() -> None:
    assert run_scenario(scenarios.exchange_large_gradients) == {"equal": True, "identical": True}


@pytest.mark.parametrize("precision", ["32", "16"])
def test_a_step_without_a_usable_gradient_changes_nothing(precision: str) -> None:
    report = run_scenario(scenarios.train_with_nan_on_all_ranks)[precision]
    assert not report["moved"]
    assert report["skipped"] == 5
    assert report["rejected"] == {str(rank): 5 for rank in range(4)}
    if precision == "16":
        assert report["scale"] == 1024 / 2**5


@pytest.mark.parametrize(("batches", "rejected"), [("nan", {"0": 15}), ("empty", {})])
def test_a_batch_of_nan_is_rejected_and_an_empty_one_counts_as_zero(batches: str, rejected: Report) -> None:
    """Also rank 0, whose BatchNorm statistics plain DDP would give to all."""
    report = run_scenario(scenarios.train_on_bad_batches)[batches]
    assert report["accuracy"] > 0.9
    assert report["finite"]
    assert report["identical"]
    assert report["rejected"] == rejected


def test_only_gathering_survives_a_rank_that_falsifies_its_share() -> None:
    """The threat model, in both directions."""
    report = run_scenario(scenarios.train_with_falsified_shard)
    assert report["shard"]["largest"] > 100
    assert report["gather"]["largest"] < 10
    assert report["gather"]["accuracy"] > 0.9


def test_audit_metrics_reach_the_logger() -> None:
    report = run_scenario(scenarios.collect_logger_output)
    assert {
        "robust/rejected",
        "robust/suspects",
        "robust/seconds",
        "robust/skipped",
        *(f"robust/weight/{rank}" for rank in range(4)),
    } <= set(report["header"])
    assert set(report["bar"]) <= {"robust/suspects"}
    with_audit, without = report["weighed"]
    assert with_audit >= 10
    assert without == 0


def test_a_stateful_aggregator_resumes_exactly() -> None:
    assert len(run_scenario(scenarios.resume_stateful_aggregators)) == 4
    for name, report in run_scenario(scenarios.resume_stateful_aggregators).items():
        assert report.pop("verdict") == "Verdict of steps 0 to 9"
        assert report == {"exact": True, "went on": True, "identical": True, "remembers": True}, name
    assert re.match(r"SpecError.*momentum.*5 ranks.* 4", run_scenario(scenarios.resume_with_other_world_size))


def test_sigterm_on_any_rank_ends_all_ranks_after_the_same_step() -> None:
    assert [steps for steps, _ in run_scenario(scenarios.send_sigterm_to_one_rank)] == [2, 2, 5]


def test_sigterm_after_the_last_step_is_not_lost() -> None:
    assert run_scenario(scenarios.send_sigterm_after_last_step) == "SIGTERMException"


def test_a_rank_that_another_one_stops_does_not_exit_as_after_a_success() -> None:
    assert [code for _, code in run_scenario(scenarios.send_sigterm_to_one_rank)] == [None, 143, 143]


def test_a_rank_with_unscaled_inputs_is_named_by_its_running_statistics() -> None:
    healthy, lines = run_scenario(scenarios.train_on_misscaled_inputs)
    assert healthy == []
    assert lines[0].startswith("step 15: rank 2 ")


def test_one_machine_and_several_give_the_same_bits() -> None:
    assert run_scenario(scenarios.compare_sockets_with_gloo) == {
        "links": [sys.platform == "linux", False],
        "equal": True,
    }


def test_resuming_with_another_aggregator_needs_the_same_kind_of_state() -> None:
    report = run_scenario(scenarios.resume_with_other_aggregator)
    assert re.search(r"checkpoint.*with momentum \|", report.pop("momentum | median -> nnm | trimmed_mean"))
    assert set(report.values()) == {"10 steps"}


@pytest.mark.parametrize(("data", "missing"), [("short", 6), ("stream", 6), ("corrupt", 2)])
def test_ranks_whose_data_end_or_cannot_be_read_make_as_many_steps(data: str, missing: int) -> None:
    report = run_scenario(scenarios.train_on_uneven_data)[data]
    assert report["steps"] == 10
    assert report["rejected"] == {"3": missing}
    assert report["identical"]
    if data == "short":
        assert report["log"].startswith("ranks have [5, 5, 5, 2] batches")


def test_the_others_train_on_when_one_rank_runs_out_of_memory() -> None:
    report = run_scenario(scenarios.run_out_of_memory_on_one_rank)
    assert len(report) == 5
    for name, run in report.items():
        steps = 6 if name == "accumulated" else 10
        assert run == {"steps": steps, "rejected": {"3": 4}, "identical": True, "learnt": True}, name


def test_an_error_of_all_ranks_ends_the_run() -> None:
    assert run_scenario(scenarios.raise_on_all_ranks) == "of the program"


def test_steps_without_any_gradient_end_the_run() -> None:
    assert re.search(
        r"no rank.*usable gradient.*3 steps.*the loss", run_scenario(scenarios.train_without_usable_gradients)
    )
    assert run_scenario(scenarios.skip_first_steps) == "nothing"


def test_averaged_weights_are_right_beside_a_nan_rank() -> None:
    report = run_scenario(scenarios.train_with_weight_averaging)
    assert "StochasticWeightAveraging" in report
    assert all(report.values()), report


@pytest.mark.parametrize(
    "case",
    weekly_except(FAULTS_OF_RANKS, [("nan", 0), ("rising", 3), ("best first", 3), ("raises", 0), ("stops", 3)]),
    ids=str,
)
def test_a_bad_rank_steers_no_callback(case: tuple[str, int]) -> None:
    """Early stopping, checkpoints by epoch and step, plateau schedulers; NaN, lies, errors and a wish to stop."""
    expected = run_scenario(collect_callback_decisions, "", 0, False, True)
    assert expected["epochs"] == 4
    assert expected["kept"] == ["epoch=2.ckpt", "epoch=3.ckpt"]
    index = FAULTS_OF_RANKS.index(case)
    syncs_metrics = index % 4 in (1, 2)
    uses_strategy = index % 2 == 0
    report = run_scenario(collect_callback_decisions, *case, syncs_metrics, uses_strategy)
    assert report["accuracy"] > 0.9
    assert report == expected | {"accuracy": report["accuracy"]}


def test_unfrozen_parameters_are_aggregated() -> None:
    assert run_scenario(scenarios.unfreeze_during_training) == {"identical": True, "moved": True}


def test_aggregators_of_whole_gradients_run_with_trust_gather() -> None:
    assert run_scenario(scenarios.compare_layerwise_rules)["identical"]
    for case, gap in run_scenario(scenarios.compare_layerwise_rules)["gaps"].items():
        assert gap < 1e-4, case


def test_the_reducer_works_with_fabric() -> None:
    assert run_scenario(scenarios.compare_fabric_with_trainer)["difference"] <= 1e-6
    assert run_scenario(scenarios.compare_fabric_with_trainer)["identical"]


def test_the_pytorch_lightning_package_works_too() -> None:
    assert run_scenario(scenarios.fit_with_pytorch_lightning) == {
        "identical": True,
        "steps": 5,
        "aggregator": "median(f=1)",
    }


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("too few", "NotEnoughSenders: krum.*at least 5.*got 4"),
        ("whole rows", "SpecError: .*coordinates"),
        ("needs more", "SpecError: fltrust.*'server'"),
        ("lbfgs", "SpecError: LBFGS.*own loss"),
        ("sparse", "SpecError: table gives sparse gradients"),
        ("twice", "SpecError: .*robust twice"),
        ("own hook", "SpecError: RobustDDP.*communication hook"),
        ("one device", "SpecError: RobustDDP.*SingleDeviceStrategy"),
    ],
)
def test_unsupported_settings_raise_before_training(case: str, message: str) -> None:
    assert re.match(message, run_scenario(scenarios.collect_refusals)[case])
    assert "\n" not in run_scenario(scenarios.collect_refusals)[case]


@pytest.mark.weekly
def test_lightnings_own_kinds_of_modules_train_with_one_line() -> None:
    """An autoencoder, a GAN, a transformer and a classifier of pictures, beside a rank that has NaN."""
    assert run_scenario(train_all_modules).keys() == {"AutoEncoder", "GAN", "LanguageModel", "Classifier"}
    for name, report in run_scenario(train_all_modules).items():
        assert report["identical"], name
        assert report["moved"] > 0.1, name
    assert run_scenario(train_all_modules)["Classifier"]["metrics"]["val_acc"] > 0.5  # after 20 steps


@pytest.mark.weekly
def test_the_example_learns_beside_a_malicious_rank() -> None:
    last = run_scenario(run_ddp_example).splitlines()[-1]
    assert last.startswith("accuracy ")
    assert int(last.removeprefix("accuracy ").removesuffix("%")) > 80


def test_the_page_begins_with_the_example() -> None:
    example = (ROOT / "examples" / "lightning_ddp.py").read_text()
    page = (ROOT / "docs" / "lightning.md").read_text()
    assert page.split("```python\n")[1].split("```")[0] == example
    assert example.count("\n") <= 40
