"""With "auto", a rank that keeps deviating in one direction is excluded, and the user learns what to do."""

import re
from pathlib import Path

import lightning.pytorch as pl
import pytest

import byzflow
from byzflow_lightning import VirtualWorkers
from tests.lightning import biases
from tests.lightning.biases import ONSET, SAVED_STEP, WAYS
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.lightning.shared_ranks import call_on_ranks, run_scenario_once

REMEDIES = ("exchangeable=False", "monitored_mean(exchangeable=false)")
OLD_CHECKPOINT = Path(__file__).parents[1] / "data" / "inputs" / "biased_rank_0.13.ckpt"


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_biased_rank_is_excluded_with_its_onset_and_its_array(way):
    run = run_scenario_once(4, biases.train_and_resume, way)
    assert run["weights"][ONSET] == [1 / 4] * 4
    assert run["weights"][-1] == [1 / 3] * 3 + [0]
    (line,) = run["log"]
    steps_per_batch = 2 if way == "two optimizers" else 1
    for text in (line, run["verdict"]):
        onset = re.search(r"rank 3 .* in one direction, since about step (\d+), most in second\.weight[.;]", text)[1]
        assert ONSET - 20 < int(onset) / steps_per_batch <= ONSET
        for advice in ("checkpoint from before", "backdoor", "term of the loss", "normalizer", *REMEDIES):
            assert advice in text


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_the_state_is_equal_on_all_ranks_and_resumes(way):
    run = run_scenario_once(4, biases.train_and_resume, way)
    assert run["states differ"] == run["resumed state differs"] == []
    assert run["resumed weights"] == run["weights"][SAVED_STEP:]


@pytest.mark.slow
def test_buckets_and_shards_do_not_change_the_sketch():
    assert call_on_ranks(4, biases.compare_ways) == []


@pytest.mark.slow
def test_the_sketch_adds_no_collective_call_and_changes_no_bit_of_the_gram():
    new, old = (call_on_ranks(4, biases.count_collective_calls, spec) for spec in ("auto", "monitored_mean"))
    assert new == old > 0
    assert all(call_on_ranks(4, biases.sum_with_and_without_a_sketch))


@pytest.mark.slow
def test_the_log_says_once_that_most_ranks_drift_apart():
    run = call_on_ranks(4, biases.train_with_drifting_ranks)
    (line,) = run["log"]
    assert "drift apart" in line
    assert "set_epoch" in line
    assert "state that each rank keeps" in line
    assert all(map(all, run["weights"]))


@pytest.mark.slow
def test_a_run_of_0_13_keeps_its_rule_if_that_is_named():
    rule, verdict = call_on_ranks(4, biases.fit, OLD_CHECKPOINT, None, 5, "monitored_mean")
    assert (rule, verdict.first_round, verdict.suspects) == ("monitored_mean(f=1)", 11, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("checkpoint", "epochs", "first_step"), [(None, 4, 1), (OLD_CHECKPOINT, 5, 11)], ids=["new", "0.13"]
)
def test_a_new_or_resumed_run_finds_the_bias(checkpoint, epochs, first_step):
    rule, verdict = call_on_ranks(4, biases.fit, checkpoint, None, epochs)
    assert rule == "monitored_mean(f=1, detect_bias=true, discount_repeats=true)"
    assert verdict.first_round == first_step
    assert [name[:6] for name in verdict.suspects] == ["rank 3"]
    assert "most in net.second.weight" in str(verdict)


@pytest.mark.slow
@pytest.mark.parametrize("ends_equal", [False, True])
def test_the_verdict_reports_replicas_that_still_differ(ends_equal):
    verdict = call_on_ranks(4, biases.fit_with_own_weights, ends_equal)
    assert ("replicas still differ" in str(verdict)) == ("net.rare.bias" in str(verdict)) == (not ends_equal)


class Workers(biases.NoiseModule):
    def training_step(self, batch, index):
        seed, worker = batch
        return self.net(seed, 0.7 * (worker == 0))


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("momentum", [0, 0.9])
def test_virtual_workers_run_the_same_rule(momentum):
    def split_batch(batch, n):
        return [(n * int(batch) + worker, worker) for worker in range(n)]

    workers = VirtualWorkers(4, 1, aggregator="auto", momentum=momentum, split=split_batch)
    pl.Trainer(accelerator="cpu", max_epochs=1, callbacks=[workers], **QUIET_OPTIONS).fit(Workers())
    assert re.search(r"rank 0 .* since about step 0, most in net\.second\.weight", str(byzflow.make_verdict(workers)))
