"""The README's line, `RobustDDP()`, on real ranks that start once."""

import numpy as np
import pytest

from tests.lightning import readme_line
from tests.lightning.readme_line import FAULTY_RANK, NAN_STEP, RANKS, NetWithSignFlippingRank, train
from tests.lightning.shared_ranks import call_on_ranks

pytestmark = pytest.mark.smoke
EPOCHS = 5


@pytest.fixture(scope="module")
def attacked_run():
    return call_on_ranks(RANKS, train, NetWithSignFlippingRank, EPOCHS)


def test_the_ranks_learn_and_exclude_a_malicious_one(attacked_run):
    assert attacked_run["identical"]
    assert attacked_run["accuracy"] > 0.8
    assert attacked_run["weights"][-1][FAULTY_RANK] == 0
    (suspect,) = attacked_run["suspects"]
    assert suspect.startswith(f"rank {FAULTY_RANK} ")


def test_a_resumed_run_keeps_the_malicious_rank_excluded(attacked_run):
    run = call_on_ranks(RANKS, train, NetWithSignFlippingRank, EPOCHS + 1, attacked_run["checkpoint"])
    assert [weights[FAULTY_RANK] for weights in run["weights"]] == [0] * 5
    assert run["identical"]


def test_a_step_without_a_usable_gradient_is_skipped():
    run = call_on_ranks(RANKS, train, readme_line.NetWithNanStep)
    before, skipped, after = run["models"][NAN_STEP - 1 : NAN_STEP + 2]
    assert run["skipped"] == [NAN_STEP]
    assert before == skipped != after
    assert np.isfinite(run["models"]).all()
    assert run["suspects"] == []


def test_one_rank_cannot_stop_the_run():
    run = call_on_ranks(RANKS, train, readme_line.NetWithStoppingRank)
    assert len(run["models"]) == 5


def test_a_corrupt_replica_is_repaired_and_counts_again():
    run = call_on_ranks(RANKS, train, readme_line.NetWithCorruptReplica)
    assert run["weights"][NAN_STEP][FAULTY_RANK] == 0
    assert run["weights"][-1][FAULTY_RANK] > 0
    assert run["identical"]
