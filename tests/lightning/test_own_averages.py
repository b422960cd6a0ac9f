"""A program that goes around the aggregator is refused. Hooks or equal gradients alone are no error."""

import re

import pytest
import torch

from byzflow_lightning.reducer.equal_gradients import CHECK_EVERY
from tests.lightning import gradient_habits as habits
from tests.lightning.own_averages import RANKS, STEPS, train
from tests.lightning.shared_ranks import call_on_ranks

pytestmark = pytest.mark.slow
needs_manual_finalization = pytest.mark.skipif(not habits.HAS_MANUAL_FINALIZATION, reason="needs torch 2.16")


@pytest.mark.parametrize("case", ["all_reduce", "all_gather", "Jacobian", "surrogate loss"])
def test_an_own_average_is_refused_in_its_second_step(case):
    text, _ = call_on_ranks(RANKS, train, case)
    assert text.startswith("refused in step 1: the program has already averaged")


def test_an_average_that_begins_later_is_refused():
    text, _ = call_on_ranks(RANKS, train, "after a warm-up", 2 * CHECK_EVERY)
    assert text.startswith(f"refused in step {CHECK_EVERY + 1}")


@pytest.mark.parametrize("case", ["nothing", "after backward"])
def test_without_its_average_the_module_trains_as_with_it_in_plain_ddp(case):
    _, expected = call_on_ranks(RANKS, train, "all_reduce", STEPS, False)
    verdict, weights = call_on_ranks(RANKS, train, case)
    torch.testing.assert_close(weights, expected)
    assert "none of 3 ranks stood out" in verdict


@pytest.mark.parametrize("case", ["same data", "same data and a liar", "signs"])
def test_equal_gradients_keep_training_and_get_no_all_clear(case):
    verdict, _ = call_on_ranks(RANKS, train, case)
    assert verdict.startswith(f"Verdict of steps 0 to {STEPS - 1}")
    assert "nothing could be compared" in verdict
    assert "stood out" not in verdict


@pytest.mark.parametrize(
    ("habit", "refusal"),
    [
        (habits.start_sums, "step 1: a gradient hook of .* sends"),
        (habits.start_functional_sums, "step 1: a gradient hook of .* sends"),
        (habits.send_bucket, "step 1: a gradient hook of trunk.bias sends"),
        (habits.send_bucket_from_one_hook, "step 1: a gradient hook of trunk.bias sends"),
        (habits.send_bucket_of_head, "step 1: a gradient hook of head.weight sends"),
        (habits.send_from_node, "step 1: a gradient hook of trunk.weight sends"),
        (habits.average_trunk_in_hook, "step 1: a gradient hook of trunk.weight sends"),
        (habits.step_through_data, "step 1: a gradient hook of .* changes"),
        (habits.step_fused, "step 1: a gradient hook of .* changes"),
        (habits.step_outside_of_torch, "step 1: a gradient hook of .* changes"),
        (habits.step_earlier_layer, "step 1: a gradient hook of trunk.weight changes"),
        (habits.step_every_fifth_pass, "step 4: a gradient hook of .* changes"),
        (habits.average_trunk_in_loss, "step 1: .* averaged the ranks' gradients of trunk.weight,"),
    ],
)
def test_a_refusal_names_the_parameter_and_its_fault(habit, refusal):
    assert re.match(f"refused in {refusal}", call_on_ranks(RANKS, habits.train, "RobustReducer", habit)[0])


@pytest.mark.parametrize("entry", ["RobustDDP", "RobustReducer"])
@pytest.mark.parametrize(
    ("habit", "identical"),
    [
        (habits.log_and_clip, ""),
        (habits.log_one_bias, ""),
        (habits.clamp_without_effect, ""),
        (habits.clip_in_compiled_hook, ""),
        (habits.regress_from_below, ""),
        (habits.gather_features, "head.weight, head.bias"),
    ],
)
def test_healthy_habits_train_as_in_plain_ddp(entry, habit, identical):
    _, expected = call_on_ranks(RANKS, habits.train, "plain", habit, 1.0, 20)
    verdict, weights = call_on_ranks(RANKS, habits.train, entry, habit, 1.0, 20)
    torch.testing.assert_close(weights, expected)
    assert "none of 3 ranks stood out" in verdict
    assert "".join(re.findall(r"The gradients of (.*) were identical", verdict)) == identical


def test_a_bias_that_a_hook_clips_alike_on_all_ranks_is_no_own_average():
    _, expected = call_on_ranks(RANKS, habits.train, "plain", habits.clip_and_decay)
    verdict, weights = call_on_ranks(RANKS, habits.train, "RobustReducer", habits.clip_and_decay)
    assert re.search(r"head\.bias were identical", verdict)
    torch.testing.assert_close(weights, expected)


def test_replicas_are_equal_if_each_rank_steps_its_own_share():
    verdict = call_on_ranks(RANKS, habits.step_own_share)
    assert "none of 3 ranks stood out" in verdict
    assert "differ" not in verdict


def test_a_watch_names_no_rank_for_rounding():
    assert call_on_ranks(RANKS, habits.watch_changed_replica, 1 + 2**-22) == []
    assert call_on_ranks(RANKS, habits.watch_changed_replica, 1.01) == [0]


def test_the_hooks_of_2f_ranks_end_no_run():
    assert call_on_ranks(RANKS, habits.train, "RobustReducer", habits.step_on_two_ranks)[1] is not None


@needs_manual_finalization
@pytest.mark.parametrize("is_view", [False, True])
def test_manual_finalization_trains_as_in_plain_ddp(is_view):
    plain, robust = (call_on_ranks(RANKS, habits.finalize_accumulation, on, is_view) for on in (False, True))
    torch.testing.assert_close(robust, plain)


@needs_manual_finalization
def test_manual_finalization_of_fsdp_is_refused():
    assert "remove set_manual_backward_finalization" in call_on_ranks(RANKS, habits.finalize_fsdp)
