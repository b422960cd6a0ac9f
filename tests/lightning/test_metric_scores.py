"""A number under the user's name is that of plain DDP. "robust/NAME" is its trimmed estimate."""

import math
import pickle
from contextlib import suppress

import lightning.pytorch as pl
import pytest
import torch
from torchmetrics.classification import BinaryAUROC, BinaryConfusionMatrix

from byzflow.errors import ArgumentError, SpecError
from byzflow_lightning import RobustDDP, RobustDDPStrategy
from byzflow_lightning.ddp.scores.metric_tensors import decode_state, encode_state, get_state
from byzflow_lightning.ddp.scores.pooled_values import PooledValues
from tests.lightning.metric_scores import (
    BEST_EPOCH,
    EPOCHS,
    MEANS,
    RANKS,
    TOTALS,
    Scorer,
    evaluate,
    get_honest_error,
    monitor_beside_collectives,
    read_in_callback,
    run_healthy_ranks,
    run_with_liar,
    trim_undefined_root,
)
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.lightning.shared_ranks import call_on_ranks
from tests.tiers import weekly_case

LIES = {
    "too good at first": [1e-3, 1e-3, 1e-3, 1e6, 1e6],
    "not finite": [1, math.nan, 1, math.inf, math.nan],
    "slight": [0.5, 0.7, 0.9, 1.3, 0.8],
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *map(weekly_case, range(2, 8))])
def test_healthy_unequal_ranks_log_decide_and_call_hooks_as_in_plain_ddp(seed):
    plain, robust = (call_on_ranks(RANKS, run_healthy_ranks, seed, is_protected) for is_protected in (False, True))
    for expected, outcome in zip(plain, robust, strict=True):
        assert outcome == expected | {"history": [pytest.approx(values, rel=1e-5) for values in expected["history"]]}


@pytest.mark.slow
@pytest.mark.parametrize(("liar", "lie"), [(0, "too good at first"), (3, "not finite"), weekly_case(1, "slight")])
def test_a_trimmed_estimate_stays_in_the_honest_range_and_chooses_the_best_epoch(liar, lie):
    outcomes, lines, _ = call_on_ranks(RANKS, run_with_liar, liar, LIES[lie])
    for outcome in outcomes:
        assert set(outcome["best"].values()) == {f"epoch={BEST_EPOCH}"}
        for epoch, values in enumerate(outcome["history"]):
            honest = [get_honest_error(rank, epoch) for rank in range(RANKS) if rank != liar]
            estimates = {name: values[f"robust/{name}"] for name in MEANS}
            estimates |= {name: values[f"robust/{name}"] / (2 * RANKS) for name in TOTALS}
            assert [name for name, value in estimates.items() if not min(honest) <= value <= max(honest)] == []
            assert "robust/max" not in values
    assert (any("loss leaves out rank 3" in line for line in lines)) == (lie == "not finite")


@pytest.mark.slow
def test_a_callback_reads_synced_values_and_an_estimate_that_follows_two_ranks():
    seen = call_on_ranks(RANKS, read_in_callback)
    assert seen == dict.fromkeys(seen, pytest.approx([1.5, 1.49, 1.48]))


@pytest.mark.slow
def test_a_liar_that_makes_the_pooled_result_nan_leaves_the_trimmed_estimate():
    values = call_on_ranks(RANKS, trim_undefined_root)
    assert math.isnan(values["root"])
    assert values["robust/root"] == pytest.approx(get_honest_error(1, 0))


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e-3, weekly_case(50.0)])
def test_a_far_rank_counts_and_gets_a_remark_that_makes_no_suspect(factor):
    outcomes, lines, verdict = call_on_ranks(RANKS, run_with_liar, 2, [factor] * EPOCHS, "")
    assert outcomes[0]["history"][0]["loss"] == pytest.approx(factor * get_honest_error(2, 0), abs=0.01, rel=0.01)
    assert sum("'robust/loss'" in line for line in lines) == 1
    (remark,) = [line for line in lines[: -len(verdict.lines())] if "rank 2 reports" in line]
    assert f"{factor * get_honest_error(2, 2):.3g} (median 1.1" in remark
    assert "rank 2 reports" in str(verdict)
    assert not verdict.findings


@pytest.mark.slow
def test_an_excluded_rank_0_changes_no_monitored_value():
    runs = [call_on_ranks(RANKS, run_with_liar, 0, LIES[lie], "", [0]) for lie in ("too good at first", "not finite")]
    for outcomes, lines, _ in runs:
        assert set(outcomes[0]["best"].values()) == {f"epoch={BEST_EPOCH}"}
        assert any("leave out rank 0" in line for line in lines)
    first, second = ([[values[name] for name in (*MEANS, *TOTALS)] for values in run[0][0]["history"]] for run in runs)
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gathered", "in step", "derived"])
def test_a_value_that_the_module_has_pooled_cannot_be_trimmed(name):
    assert f"'robust/{name}' cannot be trimmed" in call_on_ranks(RANKS, monitor_beside_collectives, name)


@pytest.mark.parametrize(
    ("values", "accepted"),
    [
        ([0.5, 1.0, 0.5, 1 / 3, 0.0, 39 / 40], 6),
        ([0.001, 1.0, 0.1], 3),
        ([math.log(2), math.log(2), 0.3141593], 2),
        ([67 / 120, 101 / 120, 113 / 120], 2),
    ],
)
def test_values_that_are_equal_on_all_ranks_are_refused_once_chance_cannot_explain_them(values, accepted):
    pooled, count = PooledValues(None, 3, 1), 0
    with suppress(SpecError):
        for value in torch.tensor(values).tolist():
            pooled.check_values("score", 3 * [value], 3)
            count += 1
    assert count == accepted


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("own", 1.015 * 1.1), ("constant", 1), ("same data", 2), ("loss", -1)])
def test_other_values_beside_a_collective_operation_can(name, value):
    """The module logs "robust/loss" itself, and keeps that name."""
    assert call_on_ranks(RANKS, monitor_beside_collectives, name) == pytest.approx(value)


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "aggregator"), [("test", "auto"), ("validate", "auto"), ("test", "mean")])
def test_outside_of_fit_a_failed_batch_raises_on_all_ranks(stage, aggregator):
    for fault, error in (("label", "IndexError"), ("loader", "OSError")):
        errors, _ = call_on_ranks(RANKS, evaluate, stage, aggregator, fault)
        assert errors == ["ByzflowError", error, "ByzflowError", "ByzflowError"]


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", ["auto", "mean"])
def test_outside_of_fit_nan_is_not_hidden(aggregator):
    for scores in call_on_ranks(RANKS, evaluate, "test", aggregator, "NaN")[0]:
        assert {name: math.isnan(score) for name, score in scores.items()} == {"metric": True, "value": True}


@pytest.mark.slow
def test_a_test_counts_a_hard_sample_and_names_its_rank():
    scores, log = call_on_ranks(RANKS, evaluate, "test", "auto", "hard")
    assert scores == [{"metric": 11, "value": 11}] * RANKS
    assert "rank 1 reports" in log


@pytest.mark.slow
def test_a_state_that_fits_no_other_ends_no_run():
    assert (
        "each rank computes the metric self.samples alone" in call_on_ranks(RANKS, evaluate, "test", "auto", "shape")[1]
    )


class SingleScorer(Scorer):
    def validation_step(self, batch, index):
        self.log("loss", self.errors[self.current_epoch][0].mean(), batch_size=1)

    def on_validation_epoch_end(self):
        pass


@pytest.mark.filterwarnings("ignore")
def test_on_one_device_the_trimmed_estimate_is_the_value():
    module = SingleScorer([[torch.tensor([error])] for error in (2.0, 3.0, 1.0)])
    callbacks = [RobustDDP(), pl.callbacks.EarlyStopping("robust/loss", patience=1)]
    trainer = pl.Trainer(accelerator="cpu", devices=1, max_epochs=3, callbacks=callbacks, **QUIET_OPTIONS)
    trainer.fit(module)
    assert [values["robust/loss"] for values in module.history] == [2, 3]


@pytest.mark.parametrize("protection", [RobustDDP, RobustDDPStrategy])
def test_the_option_metrics_is_refused_with_its_replacement(protection):
    with pytest.raises(ArgumentError, match=r"metrics: .*robust/NAME"):
        protection(metrics="pooled")


def test_a_misspelled_option_is_refused():
    with pytest.raises(TypeError, match="exclude_rank"):
        RobustDDP(exclude_rank=[1])


def test_a_pickle_with_a_rule_for_metrics_opens():
    callback = RobustDDP("median", f=1)
    callback._metric_rule = "trimmed"
    assert vars(pickle.loads(pickle.dumps(callback))).keys() == vars(RobustDDP()).keys()


@pytest.mark.parametrize(("make_metric", "device"), [(BinaryConfusionMatrix, "meta"), (BinaryAUROC, "cpu")])
def test_compute_on_cpu_moves_only_lists(make_metric, device):
    metric = make_metric(compute_on_cpu=True)
    metric.update(torch.tensor([0.2, 0.9]), torch.tensor([0, 1]))
    message = encode_state(get_state(metric))
    state = decode_state(message, metric.to("meta"))
    assert {part.device.type for parts in state.values() for part in parts} == {device}
