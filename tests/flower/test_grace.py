"""`grace` ends a step without its slowest clients, and is refused where it cannot."""

import copy
import math
import re
from itertools import pairwise

import numpy as np
import pytest
from flwr.app import Error, Message
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAdam, FedAvg

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow import make_verdict
from byzflow.errors import ArgumentError, SpecError
from byzflow_flower import AttackedGrid, ClientLoss, Robust, legacy
from tests.flower.federation import make_grid, run_strategy
from tests.flower.logs import list_warnings
from tests.flower.timed_runs import (
    ROUND_S,
    TIMEOUT_S,
    USUAL_S,
    DecodingGrid,
    OuterWrapper,
    OwnLoop,
    answer_honestly,
    count_updates,
    lose_until,
    make_clock_grid,
    run_on_clock,
)

GRACE_S = 4


def test_a_slow_site_is_left_behind_and_the_verdict_has_the_grace_for_it(caplog, tmp_path):
    strategy = Robust.from_run_config(FedAvg(), {"robust-grace": GRACE_S}, audit_file=tmp_path / "audit.jsonl")
    grid = make_clock_grid({10: 70})
    run_on_clock(strategy, grid)
    assert grid.now <= 6 * (ROUND_S + 2 * GRACE_S)
    assert count_updates(strategy) == [4] * 6
    assert sum("keeps leaving node 10" in line for line in list_warnings(caplog)) == 1
    sent = [(time, step) for time, node, step in grid.sent if node == 10]
    assert all(later - time >= 70 for (time, step), (later, _) in pairwise(sent) if step == "train")
    assert vars(grid).keys().isdisjoint(["send_and_receive", "pull_messages"])
    verdict = make_verdict(tmp_path / "audit.jsonl")
    assert not verdict.suspects
    usual, grace = map(int, re.search(r"node 10 \D+(\d+) s.*grace=(\d+)", verdict.training["slow sites"]).groups())
    assert (usual, grace) == (70, 54)
    patient = Robust(FedAvg(), grace=grace)
    run_on_clock(patient, make_clock_grid({10: 70}), 2)
    assert count_updates(patient) == [5, 5]


@pytest.mark.medium
def test_the_verdict_has_the_grace_for_a_slow_evaluation():
    strategy = Robust(FedAvg(), grace=GRACE_S)
    run_on_clock(strategy, make_clock_grid({10: lambda step, now: 90 if step == "evaluate" else 20}), 12)
    assert "grace=92" in make_verdict(strategy).training["slow sites"]


@pytest.mark.medium
@pytest.mark.parametrize("kind", [FedAvg, FedAdam])
def test_a_run_without_stragglers_is_the_same(kind):
    models = [run_on_clock(Robust(kind(), grace=grace), make_clock_grid({10: 23})) for grace in (None, GRACE_S)]
    assert np.array_equal(*models)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("count", "aggregator", "f", "updates"),
    [(10, "auto", 4, 9), (10, "auto", 3, 8), (10, "auto", 1, 9), (11, "auto", 3, 8), (7, "krum", 2, 7)],
)
def test_a_step_leaves_at_most_a_fifth_and_f_behind(count, aggregator, f, updates, caplog):
    strategy = Robust(FedAvg(), aggregator, f=f, grace=GRACE_S)
    run_on_clock(strategy, make_clock_grid({10: 90, 11: 70, 12: 50, 13: 30}, count), 1)
    assert count_updates(strategy) == [updates]
    assert any("waits for all 7" in line for line in list_warnings(caplog)) == (updates == count)


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["error", "NaN", "no arrays"])
def test_an_unusable_reply_pushes_no_client_out(fault):
    def answer(message):
        reply = answer_honestly(message)
        if message.metadata.dst_node_id != 11:
            return reply
        if fault == "error":
            return Message(Error(0, "failed"), reply_to=message)
        if fault == "NaN":
            reply.content["arrays"] = type(reply.content["arrays"])([np.full(4, np.nan)])
        else:
            del reply.content["arrays"]
        return reply

    strategy = Robust(FedAvg(fraction_evaluate=0.0), grace=GRACE_S)
    run_on_clock(strategy, make_clock_grid({10: 70, 11: 1}, answer=answer), 1)
    assert 10 in strategy.audit[0].weights


@pytest.mark.medium
@pytest.mark.parametrize("seconds", [30, 35, 50, 60])
def test_a_site_that_was_late_once_soon_counts_again(seconds):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), grace=1)
    run_on_clock(strategy, make_clock_grid({10: lambda step, now: USUAL_S[step] if now else seconds}), 5)
    assert count_updates(strategy)[0] == 4
    assert count_updates(strategy)[3:] == [5, 5]
    assert "slow sites" not in make_verdict(strategy).training


@pytest.mark.medium
def test_a_restarted_node_is_asked_again_after_three_lengths_of_its_step():
    strategy = Robust(FedAvg(), grace=GRACE_S)
    grid = make_clock_grid({10: lose_until(50)})
    run_on_clock(strategy, grid, 7)
    assert 3 * (USUAL_S["train"] + GRACE_S) <= [time for time, node, _ in grid.sent if node == 10][1] < TIMEOUT_S
    assert count_updates(strategy)[-1] == 5


@pytest.mark.medium
def test_more_hung_nodes_than_a_fifth_cost_two_timeouts():
    grid = make_clock_grid(dict.fromkeys([10, 11, 12], math.inf), 10)
    run_on_clock(Robust(FedAvg(), grace=GRACE_S), grid)
    assert 2 * TIMEOUT_S < grid.now <= 2 * TIMEOUT_S + 5 * ROUND_S


@pytest.mark.medium
def test_it_works_with_an_own_loop_and_with_simulated_attackers():
    grid = make_clock_grid({10: math.inf})
    run_on_clock(Robust(OwnLoop(), grace=GRACE_S), grid, 2)
    assert grid.now < TIMEOUT_S
    grid = make_clock_grid({10: math.inf}, 10)
    strategy = Robust(FedAvg(), grace=GRACE_S)
    run_on_clock(strategy, grid, through=AttackedGrid(grid, "sign_flip(scale=50)", nodes=[19]))
    assert grid.now <= 6 * (ROUND_S + 2 * GRACE_S)
    assert make_verdict(strategy).suspects == ["node 19"]


@pytest.mark.medium
def test_no_validation_waits_for_a_hung_validator():
    grid = make_clock_grid({10: lambda step, now: math.inf if now > 5 else 3}, 10)
    strategy = Robust(FedAvg(fraction_train=0.5), "auto", f=1, server_loss=ClientLoss([10, 11], timeout=9), grace=1)
    run_on_clock(strategy, grid, timeout=600)
    assert 2 * 600 < grid.now < 3 * 600
    assert all("loss" in audit.basis for audit in strategy.audit)


@pytest.mark.medium
def test_fast_clients_cannot_push_a_validator_out(caplog):
    strategy = Robust(FedAvg(), "auto", f=2, server_loss=ClientLoss([10]), grace=GRACE_S)
    run_on_clock(strategy, make_clock_grid({10: 40, 11: math.inf, 18: 1, 19: 1}, 10), 2)
    assert count_updates(strategy) == [9, 9]
    assert not any("ClientLoss" in line for line in list_warnings(caplog))


@pytest.mark.medium
def test_each_batch_of_an_own_loop_has_the_whole_timeout(caplog):
    class BatchLoop(OwnLoop):
        def exchange(self, grid, messages, timeout):
            return [reply for message in messages for reply in grid.send_and_receive([message], timeout=timeout)]

    strategy = Robust(BatchLoop(), grace=GRACE_S)
    run_on_clock(strategy, make_clock_grid(), 2, timeout=30)
    assert count_updates(strategy) == [5, 5]
    assert sum("in one call" in line for line in list_warnings(caplog)) == 1


@pytest.mark.medium
def test_the_verdict_does_not_advise_a_grace_that_is_set(tmp_path):
    strategy = Robust(FedAvg(), grace=GRACE_S, audit_file=tmp_path / "audit.jsonl")
    run_on_clock(strategy, make_clock_grid({10: 90, 11: 90}), 2)
    for source in strategy, tmp_path / "audit.jsonl":
        assert "Despite grace" in make_verdict(source).training["delays"]
        assert "grace=SECONDS" not in str(make_verdict(source))


def test_a_grid_with_its_own_sending_is_refused():
    class PullingGrid(ClockGrid):
        def pull_messages(self, message_ids):
            return super().pull_messages(message_ids)

    with pytest.raises(SpecError, match=r"grace.*send_and_receive of DecodingGrid"):
        run_on_clock(Robust(FedAvg(), grace=1), make_clock_grid(kind=DecodingGrid))
    run_on_clock(Robust(FedAvg(), grace=1), make_clock_grid(kind=PullingGrid), 1)


@pytest.mark.medium
def test_a_copy_and_a_resumed_run_keep_their_grace(tmp_path):
    def run(rounds, **options):
        strategy = Robust(FedAvg(), grace=GRACE_S, **options)
        copies = []
        grid = make_clock_grid(dict.fromkeys([10, 11], math.inf), 10)
        model = run_on_clock(strategy, grid, rounds, evaluate_fn=lambda *_: copies.append(copy.deepcopy(strategy)))
        assert grid.now <= rounds * (ROUND_S + 2 * GRACE_S)
        return model, copies[-1]

    run(2, checkpoint=tmp_path)
    whole, clone = run(3)
    assert np.array_equal(run(3, checkpoint=tmp_path)[0], whole)
    grid = make_clock_grid({10: math.inf}, 10)
    run_on_clock(clone, grid, 1)
    assert grid.now < TIMEOUT_S


@pytest.mark.parametrize("grace", [0, -1, math.nan, math.inf, "10", True])
def test_an_invalid_grace_is_refused(grace):
    with pytest.raises(ArgumentError if isinstance(grace, str | bool) else SpecError, match=f"grace.*{grace}"):
        Robust(FedAvg(), grace=grace)


def test_it_is_refused_where_it_cannot_be_honoured():
    with pytest.raises(SpecError, match=r"grace.*privacy"):
        Robust(DifferentialPrivacyClientSideFixedClipping(FedAvg(), 1.0, 1.0, 5), "auto", grace=1)
    with pytest.raises(SpecError, match=r"grace.*f is 0"):
        Robust(FedAvg(), "mean", grace=1)
    with pytest.raises(SpecError, match=r"grace.*round_timeout"):
        legacy.Robust(OlderFedAvg(), grace=1)
    with pytest.raises(SpecError, match=r"grace.*LocalGrid"):
        run_strategy(Robust(FedAvg(), grace=1), AttackedGrid(make_grid(), "sign_flip", f=1))
    grid = make_clock_grid()
    with pytest.raises(SpecError, match=r"grace.*start"):
        run_on_clock(OuterWrapper(Robust(FedAvg(), grace=1)), grid)
    assert not grid.sent


def test_a_loop_that_bypasses_it_is_refused():
    class PushingLoop(OwnLoop):
        def exchange(self, grid, messages, timeout):
            return grid.pull_messages(grid.push_messages(messages))

    grid = make_clock_grid()
    with pytest.raises(SpecError, match=r"grace.*send_and_receive"):
        run_on_clock(Robust(PushingLoop(), grace=1), grid)
    assert vars(grid).keys().isdisjoint(["send_and_receive", "pull_messages"])


def test_an_evaluation_waits_for_2f_plus_1_replies():
    """With fewer, the f false scores could be half of them."""
    strategy = Robust(FedAvg(), "auto", f=2, grace=GRACE_S)
    run_on_clock(strategy, make_clock_grid({10: lambda step, now: 90 if step == "evaluate" else 20}), 1)
    assert strategy.evaluate_audit[0].rejected == ()
