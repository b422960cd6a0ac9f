"""A restart repeats at most an epoch's last step, skips no sample, and keeps the best checkpoint."""

import sys

import pytest

from tests.lightning.restart_loaders import (
    BATCHES,
    EPOCHS,
    LOADERS,
    RANKS,
    choose_best_after,
    evaluate_and_restart,
    needs_loaders,
    restart_after,
)
from tests.lightning.shared_ranks import call_on_ranks
from tests.tiers import weekly_case, weekly_except

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it forks")]
# Within the first epoch, in its validation, twice within the second one, and between two epochs
FAILURES = [("on_train_batch_start", 2), ("on_validation_start", 4), ("on_validation_start", 4)]
FAILURES += [("on_train_batch_start", step) for step in (5, 6, 8)]
STATELESS = "stream without a state"


@needs_loaders
@pytest.mark.parametrize("loader", weekly_except(sorted(LOADERS.keys() - {STATELESS}), ["subclass", "Hugging Face"]))
def test_each_step_has_the_batch_of_an_undisturbed_run(loader):
    expected, _ = call_on_ranks(RANKS, restart_after, loader)
    has_own_seed = "torchdata" not in loader and "Hugging" not in loader  # a restart repeats the program's seed
    batches, _ = call_on_ranks(RANKS, restart_after, loader, *FAILURES)
    for made, undisturbed in zip(batches, expected, strict=True):
        assert [step for step, _ in made] == [0, 1, 2, 3, 3, 3, *range(4, EPOCHS * BATCHES)]
        compared = 2 * BATCHES if has_own_seed else None  # so the epoch after a restart at its start has another order
        assert list(dict(made).items())[:compared] == list(map(tuple, undisturbed))[:compared]


@pytest.mark.parametrize(("loader", "notice"), [(STATELESS, "begins again"), ("own class", "private generator")])
def test_a_restart_tells_what_it_cannot_restore(loader, notice):
    _, lines = call_on_ranks(RANKS, restart_after, loader, ("on_train_batch_start", 6))
    assert sum(notice in line for line in lines) == 1


@pytest.mark.parametrize(
    ("failure", "losses", "later_losses", "best"),
    [
        (("on_train_batch_start", 6), (1, 2, 3), (1, 2, 3), (4, 1)),
        weekly_case(("on_train_batch_start", 6), (2, 3, 1), (2, 3, 1), (12, 1)),
        # The failed job has replaced the best file, and the repeated step gives a worse model.
        (("on_train_epoch_end", 8), (2, 1, 4), (2, 3, 4), (8, 3)),
    ],
)
def test_the_best_checkpoint_survives_a_new_folder(failure, losses, later_losses, best):
    assert call_on_ranks(RANKS, choose_best_after, failure, losses, later_losses) == best


@pytest.mark.parametrize(
    ("tool", "does_evaluation_fail"),
    [("RobustDDP", False), ("RobustDDP", True), ("RankWatch", False), weekly_case("strategy", False)],
)
def test_a_validation_before_fit_keeps_the_saved_step(tool, does_evaluation_fail):
    assert call_on_ranks(RANKS, evaluate_and_restart, tool, does_evaluation_fail) == (6, False)
