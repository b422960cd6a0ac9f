"""Behind a stage that reorders the updates, all that belongs to a sender follows it."""

from dataclasses import dataclass

import pytest
import torch

import byzflow
from byzflow.config.config import parse_config
from byzflow.engine.walk import _warn_of_lost_senders
from byzflow.experiments.identity import resolve_id_settings
from tests.operators.example_plugins import MeanWithoutExcluded, TrustWeightedMean
from tests.operators.third_party import ByNorm, Strikes, make_updates, run_server

SHUFFLE = byzflow.parse("bucketing(s=1)")


@dataclass(frozen=True)
class Resample(byzflow.PreAggregator):
    name = "resample"
    permutation_equivariant = False

    def weights(self, gram):
        identity = torch.eye(gram.n, dtype=torch.float64)
        return (identity.roll(1, 0) + identity.roll(2, 0)) / 2


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("rest", ["auto", "momentum | median", "foolsgold", "nnm | monitored_mean"])
@pytest.mark.parametrize("first", ["bucketing(s=1)", "bucketing(s=1) | bucketing(s=1, seed=3)"])
def test_a_shuffle_changes_no_stateful_result(first, rest):
    f = None if rest == "foolsgold" else 1
    torch.testing.assert_close(run_server(f"{first} | {rest}", f=f), run_server(rest, f=f))


def test_state_follows_its_sender_past_a_rejected_update():
    updates = make_updates()
    updates[1, 0] = torch.nan
    states = []
    for operator in Strikes(f=1), ByNorm() >> SHUFFLE >> Strikes(f=1):
        state = {}
        for rows in updates:
            state = operator.explain(rows, **state).state
        states.append([entry and entry.item() for entry in state["strikes"]])
    assert states == [[None, 4, 1, None]] * 2


@pytest.mark.parametrize(
    ("operator", "extras"),
    [
        (byzflow.parse("mean"), {"sample_weights": [1, 2, 3, 40]}),
        (TrustWeightedMean(), {"trust": [1, 0, 0, 0]}),
        (MeanWithoutExcluded(), {"excluded": [1]}),
        (byzflow.parse("ios", f=1), {}),
        (byzflow.parse("bridge", f=1), {}),
    ],
    ids=str,
)
def test_arguments_and_the_own_model_follow_too(operator, extras):
    rows = make_updates()[0]
    torch.testing.assert_close((ByNorm() >> operator)(rows, **extras), operator(rows, **extras))


def test_a_shuffle_stays_in_front_of_a_stage_that_groups_by_place():
    rows, order = make_updates()[0], torch.tensor([2, 0, 3, 1])
    by_norm = rows[rows.norm(dim=1).argsort()]
    rest = byzflow.parse("bucketing(s=2) | screened_mean", f=0)
    torch.testing.assert_close((ByNorm() >> rest)(rows, permutation=order), rest(by_norm, permutation=order))


def test_a_stage_that_loses_the_senders_warns_once(caplog):
    _warn_of_lost_senders.cache_clear()
    run_server(Resample() >> byzflow.parse("median"))
    run_server(byzflow.parse("nnm", f=1) >> Strikes(f=1))
    assert "wrong clients" not in caplog.text
    run_server(Resample() >> Strikes(f=1))
    assert caplog.text.count("resample mixes and reorders") == 1


def test_a_stage_that_reorders_and_mixes_in_a_little_of_all_warns(caplog):
    class SmoothByNorm(ByNorm):
        name = "smooth_by_norm"
        permutation_equivariant = False

        def weights(self, gram):
            return 0.99 * super().weights(gram) + 0.01 / gram.n

    run_server(SmoothByNorm() >> Strikes(f=1))
    assert "smooth_by_norm mixes and reorders" in caplog.text


@pytest.mark.parametrize(("rest", "was_wrong"), [("momentum | median", True), ("centered_clipping(tau=1)", False)])
def test_a_sweep_repeats_the_runs_with_the_wrong_state(rest, was_wrong):
    config = parse_config({"aggregation": {"aggregator": f"bucketing(s=1) | {rest}"}}, "file")
    assert ("senders follow" in resolve_id_settings(config)) == was_wrong


def test_sweeps_repeat_the_runs_whose_sample_weights_were_shuffled():
    for has_weights in False, True:
        aggregation = {"aggregator": "bucketing(s=1) | mean", "sample_weights": has_weights}
        settings = resolve_id_settings(parse_config({"aggregation": aggregation}, "file"))
        assert ("senders follow" in settings) == has_weights


@dataclass(frozen=True)
class KeepFirst(byzflow.PreAggregator):
    name = "keep_first"
    drops_rows = True
    permutation_equivariant = False

    def weights(self, gram):
        return torch.diag((torch.arange(gram.n) < 3).double())


def test_a_stateless_stage_that_reads_the_order_gets_the_new_one():
    rows = make_updates()[0]
    rest = KeepFirst() >> byzflow.parse("mean")
    rows[0] *= 1000
    torch.testing.assert_close((ByNorm() >> rest)(rows), rest(rows[rows.norm(dim=1).argsort()]))
