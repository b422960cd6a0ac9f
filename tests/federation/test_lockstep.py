"""Nodes in lock-step give the same models as nodes that run each for itself."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from torch import Tensor

from byzflow import Federation
from byzflow.cli.runtime.run_summary import list_statuses
from byzflow.config.build import build_federation
from byzflow.config.config import load
from byzflow.errors import FederationError, QuorumLost
from byzflow.federation import Checkpoint, Supervision
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.federation.rounds.schedule import Rounds
from byzflow.federation.runtime.lifecycle import Program
from byzflow.operators import Operator
from tests.federation.lockstep_runs import TargetSeekingNode, assert_lockstep_changes_nothing, train_gossip
from tests.operators.example_plugins import MeanWithoutLastOutlier, TrustWeightedMean
from tests.tiers import weekly_case, weekly_except


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    weekly_except(
        ["cs_plus", "ios", "monna", "arc | caf", "trimmed_mean", "bridge", "balance", "dnc"],
        ["cs_plus", "arc | caf", "trimmed_mean"],
    ),
)
def test_the_models_are_those_of_nodes_that_run_alone(rule: str) -> None:
    assert_lockstep_changes_nothing("full", rule, ("sign_flip(scale=10)",), f=None if rule == "balance" else 1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("rule", ["ios", "cs_plus", "arc | caf", "geometric_median", "median", "auto"])
def test_one_operation_serves_all_nodes(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(NodeContext, "aggregate")
    assert train_gossip(True, "full", rule, ("ipm",))[0].x.any()


@pytest.mark.medium
def test_nodes_that_aggregate_one_after_the_other_hear_the_same_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands of nodes do, a few at a time, so that not all results need memory at once."""
    monkeypatch.setattr("byzflow.federation.runtime.lockstep_batches.MAX_BATCH_NUMBERS", 1)
    monkeypatch.setattr("byzflow.federation.runtime.lockstep_batches.MIN_BATCH_NODES", 5)
    assert_lockstep_changes_nothing("random_regular:6", "ios", ("ipm", "sign_flip"))


@pytest.mark.medium
@pytest.mark.parametrize("attack", ["alie(z=1.5)", "nan", "ipm", "dissensus"])
def test_attack_vectors_equal_those_without_lockstep(attack: str) -> None:
    assert_lockstep_changes_nothing("random_regular:6", "clipped_gossip", (attack, "gaussian"))


@pytest.mark.medium
@pytest.mark.parametrize("graph", ["random_regular_each:6", "small_world(k=6, beta=0.3)", "exponential"])
def test_lockstep_runs_on_graphs_of_all_kinds(graph: str) -> None:
    assert_lockstep_changes_nothing(graph, "cs_plus", rounds={"fraction": 0.9})


@pytest.mark.medium
@pytest.mark.parametrize("rule", [MeanWithoutLastOutlier(), TrustWeightedMean()], ids=str)
def test_an_aggregator_with_arguments_of_single_rows(rule: Operator) -> None:
    assert_lockstep_changes_nothing("random_regular:6", rule, ("nan",), rounds={"fraction": 0.9})


async def clip_on_odd_nodes(node: NodeContext) -> None:
    """Every second node clips what it sends, and node 3 mixes on its own in odd rounds."""
    while (t := await node.turn()) is not None:
        own = await node.train(t)
        if int(node.id) % 2:
            own = own.clamp(-0.1, 0.1)
        await node.send(node.receivers(t), "half", own, t)
        heard = await node.recv("half", t, node.senders(t))
        if node.id == 3 and t % 2:
            await node.adopt(torch.stack([own, *heard.values.values()]).mean(0), t)
        else:
            await node.adopt(await node.aggregate(t, heard, own * 0.5 if node.id == 4 else own), t)


async def exchange_in_two_phases(node: NodeContext) -> None:
    """First the even nodes speak, then the odd ones answer."""
    while (t := await node.turn()) is not None:
        own = await node.train(t)
        even = [other for other in node.senders(t) if int(other) % 2 == 0]
        odd = [other for other in node.senders(t) if int(other) % 2]
        if int(node.id) % 2:
            heard = await node.recv("half", t, even)
            await node.send(node.receivers(t), "half", own + sum(heard.values.values()) / 10, t)
        else:
            await node.send(node.receivers(t), "half", own, t)
            heard = await node.recv("half", t, odd)
        await node.adopt(await node.aggregate(t, heard, own), t)


@pytest.mark.medium
@pytest.mark.parametrize("program", [clip_on_odd_nodes, exchange_in_two_phases], ids=["clipping", "twice"])
def test_programs_may_branch(program: Program) -> None:
    assert_lockstep_changes_nothing("full", "cs_plus", program=program)


async def sleep_after_turn(node: NodeContext) -> None:
    await node.turn()
    await asyncio.sleep(0.001)


async def receive_without_sending(node: NodeContext) -> None:
    while (t := await node.turn()) is not None:
        await node.recv("half", t, node.senders(t))


async def raise_after_turn(node: NodeContext) -> None:
    await node.turn()
    raise ValueError("no more")


def test_a_stuck_or_failing_program_ends_the_run() -> None:
    with pytest.raises(FederationError, match=r"awaits .*own node"):
        train_gossip(True, "full", "cs_plus", program=sleep_after_turn)
    with pytest.raises(QuorumLost, match=r"0 of 11 .*'half'; 10 "):
        train_gossip(True, "full", "cs_plus", program=receive_without_sending)
    with pytest.raises(FederationError, match="node 0: ValueError: no more"):
        train_gossip(True, "full", "cs_plus", program=raise_after_turn)


def test_settings_that_do_not_fit_are_refused(tmp_path: Any) -> None:
    for graph in ("star", "cluster:2"):
        with pytest.raises(FederationError, match=r"needs .*without a server"):
            train_gossip(True, graph, "median")
    with pytest.raises(FederationError, match="lockstep or deadline=1"):
        Rounds(lockstep=True, deadline=1.0)
    with pytest.raises(FederationError, match="runs without"):
        train_gossip(True, "full", "median", supervision=Supervision(pool=object()))  # type: ignore[arg-type]


@pytest.mark.medium
def test_nodes_join_and_leave_and_the_run_resumes(tmp_path: Any) -> None:
    async def train_with_leave_and_join(lockstep: bool) -> Tensor:
        nodes, rounds = {k: TargetSeekingNode(k) for k in range(8)}, Rounds(lockstep=lockstep)
        async with Federation(nodes, "full", "cs_plus", f=1, rounds=rounds) as run:
            await run.run(2)
            await run.remove(2)
            await run.add(9, TargetSeekingNode(9))
            await run.run(2)
            return torch.stack([run[k].x for k in run.members])

    torch.testing.assert_close(
        asyncio.run(train_with_leave_and_join(True)), asyncio.run(train_with_leave_and_join(False))
    )
    train_gossip(True, "full", "cs_plus", checkpoint=Checkpoint(tmp_path))
    resumed = train_gossip(True, "full", "cs_plus", checkpoint=Checkpoint(tmp_path, resume=True))
    torch.testing.assert_close(resumed[0].x, train_gossip(False, "full", "cs_plus", count=8)[0].x)


def test_a_program_ends_with_the_run() -> None:
    ended_nodes = []

    async def record_program_end(node: NodeContext) -> None:
        while await node.turn() is not None:
            pass
        ended_nodes.append(node.id)

    train_gossip(True, "full", "cs_plus", program=record_program_end)
    assert ended_nodes == list(range(12))


def test_a_configuration_can_enable_lockstep(tmp_path: Any) -> None:
    (tmp_path / "run.toml").write_text('data.name = "digits"')
    changes = ["federation.lockstep=true", "nodes.count=6", "nodes.byzantine=1"]
    federation = build_federation(load(tmp_path / "run.toml", changes), "k_regular:4")
    assert federation.state.run.rounds.lockstep
    assert federation.train(1)[0].metrics


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["cs_plus", "gts", "ios", "nnm | trimmed_mean", "median"])
def test_churn_and_loss_are_the_same_events_for_nodes_that_run_alone(rule: str) -> None:
    assert_lockstep_changes_nothing("random_senders:8", rule, ("sign_flip",), f=3, rounds={"churn": 0.3, "loss": 0.2})


def test_the_seed_decides_who_is_away_and_malicious_nodes_never_are() -> None:
    rounds = {"churn": 0.5, "loss": 0.3}
    runs = [train_gossip(True, "full", "cs_plus", ("ipm",), rounds=rounds, seed=seed) for seed in (1, 1, 2)]
    away = [[run.state.run.find_away_nodes(t) for t in range(20)] for run in runs]
    lost = [[run.state.run.find_lost_senders(0, t) for t in range(20)] for run in runs]
    assert away[0] == away[1] != away[2]
    assert lost[0] == lost[1] != lost[2]
    assert runs[0][0].x.equal(runs[1][0].x)
    assert not runs[0][0].x.equal(runs[2][0].x)
    assert 0.3 < sum(map(len, away[0])) / (20 * 12) < 0.7
    assert all(
        away_nodes - {0} <= lost_senders and 12 not in lost_senders
        for away_nodes, lost_senders in zip(away[0], lost[0], strict=True)
    )


def test_a_node_that_is_away_keeps_its_model() -> None:
    federation = train_gossip(True, "full", "cs_plus", rounds={"churn": 0.5}, count=1)
    away = federation.state.run.find_away_nodes(0)
    assert 0 < len(away) < 12
    assert {k for k in range(12) if not federation[k].x.any()} == away


@pytest.mark.parametrize("lockstep", [True, False])
def test_a_report_tells_away_nodes_and_calls_no_lost_message_a_missing_node(lockstep: bool) -> None:
    federation = train_gossip(lockstep, "full", "ios", rounds={"churn": 0.3, "loss": 0.3}, count=1)
    report, away = federation.history[0], sorted(federation.state.run.find_away_nodes(0))
    assert away
    assert (list(report.away), report.missing) == (away, ())
    assert {*report.connected} == {*range(12)} - {*away}
    assert f"{12 - len(away)} connected | away: {', '.join(map(str, away))}" in report.line()
    assert list_statuses(federation)[f"node {away[0]}"][0] == "away"


def test_weights_of_single_nodes_are_those_of_all_or_none() -> None:
    for lockstep, nodes in ((True, 0), (False, 12)):
        report = train_gossip(lockstep, "k_regular:4", "ios", ("nan",), f=1, count=1).history[0]
        assert len(report.moved) == nodes, "some nodes hear NaN, and are computed one by one"


async def average_received_values(node: NodeContext) -> None:
    """Mixes what it reads itself, in the ways in which dictionaries are read."""
    while (t := await node.turn()) is not None:
        own = await node.train(t)
        await node.send(node.receivers(t), "half", own, t)
        heard = (await node.recv("half", t, node.senders(t))).values
        assert heard == dict(heard) == {sender: heard[sender] for sender in heard}
        assert len(heard) == 4
        assert node.id not in heard
        await node.adopt(torch.stack([own, *heard.values()]).mean(0), t)


def test_a_program_reads_messages_like_a_dictionary() -> None:
    assert_lockstep_changes_nothing("k_regular:4", "cs_plus", program=average_received_values)


def test_reports_are_data_and_share_the_names_of_nodes() -> None:
    history = train_gossip(True, "k_regular:4", "cs_plus").history
    json_weights = json.loads(msgspec.json.encode(history[0].as_dict()))["weights"]
    assert json_weights == {str(node): weight for node, weight in history[0].weights.items()}
    assert len(json_weights) == len(history[0].weights) == 12
    assert "nobody" not in history[0].weights
    assert history[0].connected is history[1].connected


def measure_virtual_seconds(seed: int = 0, **rounds: Any) -> list[float]:
    """The virtual time at the end of each of 30 rounds, in which 12 honest nodes and a malicious one take part."""
    federation = train_gossip(True, "full", "cs_plus", ("ipm",), rounds=rounds, count=30, seed=seed, f=3)
    run = federation.state.run
    late = [run.find_lost_senders(node, t) for node in range(12) for t in range(27, 30)]
    assert any(late) == (run.rounds.deadline is not None)
    assert not any(12 in senders for senders in late), "malicious nodes are in time"
    return [report.virtual_seconds or 0.0 for report in federation.history]


@pytest.mark.medium
def test_late_messages_are_the_same_for_nodes_that_run_alone() -> None:
    rounds = {"latency": 0.5, "stragglers": 0.2, "deadline": 1.0, "churn": 0.1, "loss": 0.1}
    assert_lockstep_changes_nothing(
        "random_senders:8", "ios", ("sign_flip",), f=3, rounds=rounds | {"cuts": 0.5, "bandwidth": 10.0}
    )


@pytest.mark.medium
def test_a_deadline_saves_the_virtual_time_of_waiting_for_stragglers() -> None:
    without_deadline, with_deadline = (
        measure_virtual_seconds(stragglers=0.1, latency=0.1),
        measure_virtual_seconds(stragglers=0.1, latency=0.1, deadline=1.0),
    )
    assert 30 < with_deadline[-1] < without_deadline[-1] / 2
    assert with_deadline == sorted(with_deadline)


@pytest.mark.medium
def test_the_seed_decides_who_is_late() -> None:
    same, again, other = (measure_virtual_seconds(latency=0.5, deadline=0.5, seed=seed) for seed in (1, 1, 2))
    assert same == again != other


@pytest.mark.medium
def test_a_step_takes_a_virtual_second_and_the_slowest_message_ends_the_round() -> None:
    assert measure_virtual_seconds(latency=1e-9) == pytest.approx(range(1, 31))
    assert 30 * 2.5 < measure_virtual_seconds(latency=1.0)[-1] < 30 * 7, (
        "a second, and the longest of 12 delays of a second on average"
    )


@pytest.mark.medium
def test_a_node_sends_its_models_one_after_the_other() -> None:
    """Half of 12 honest nodes have a vector from all after 6.5 of 24 parts of a second, and the last one after 11."""
    assert measure_virtual_seconds(bandwidth=24.0) == pytest.approx(
        [1 + 6.5 / 24 + t * (1 + 11 / 24) for t in range(30)]
    )


def test_a_network_in_two_parts_stays_so_for_five_rounds_and_spares_malicious_nodes() -> None:
    run = train_gossip(True, "full", "ios", ("ipm",), rounds={"cuts": 0.5}).state.run
    parts = [[run.find_lost_senders(node, t) for node in range(12)] for t in range(200)]
    assert all(parts[t] == parts[t - t % 5] for t in range(200))
    cut = [lost for lost in parts[::5] if any(lost)]
    assert 10 < len(cut) < 30
    assert all(other in lost[node] for lost in cut for node in range(12) for other in range(12) if node in lost[other])
    assert not any(12 in senders for lost in parts for senders in lost)
    assert len({tuple(lost) for lost in cut}) == len(cut), "the halves are always others"


ASYNC_ROUNDS = {"staleness": 2, "latency": 0.7, "stragglers": 0.05, "loss": 0.1}


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["ios", weekly_case("cs_plus"), weekly_case("trimmed_mean")])
@pytest.mark.parametrize("graph", ["random_regular:6", "random_senders:8"])
def test_old_models_are_the_same_for_nodes_that_run_alone(graph: str, rule: str) -> None:
    assert_lockstep_changes_nothing(
        graph, rule, ("sign_flip",), rounds=ASYNC_ROUNDS | {"churn": 0.1, "bandwidth": 20.0}, count=8
    )


@pytest.mark.medium
@pytest.mark.parametrize("lockstep", [False, True])
def test_nodes_that_wait_for_nobody_hear_the_newest_models_and_weigh_them_by_age(lockstep: bool) -> None:
    age_counts: dict[int, int] = {}

    async def check_age_weighted_mixing(node: NodeContext) -> None:
        while (t := await node.turn()) is not None:
            own = torch.full((3,), float(t))
            await node.send(node.receivers(t), "half", own, t)
            heard = await node.recv("half", t, node.senders(t))
            weights, mixed = node.run.mixing(t).around(node.id), own.double()
            for sender, value in heard.values.items():
                age = heard.ages.get(sender, 0)
                assert value.tolist() == [t - age] * 3
                age_counts[age] = age_counts.get(age, 0) + 1
                mixed += weights[sender] / (1 + age) * (value - own)
            torch.testing.assert_close(await node.aggregate(t, heard, own), mixed.float())

    nodes = [TargetSeekingNode(k) for k in range(12)]
    rounds = Rounds(lockstep=lockstep, **ASYNC_ROUNDS)
    federation = Federation(nodes, "random_regular:6", "gossip", rounds=rounds, program=check_age_weighted_mixing)
    federation.train(40)
    assert age_counts.keys() == {0, 1, 2}
    assert [report.virtual_seconds for report in federation.history] == list(range(1, 41)), "nobody waits"
    away = sum(len(report.away) for report in federation.history) / 40 / 12
    assert 0.1 < away < 0.5, "a slow step keeps a node away for 9 rounds: on average 0.45 / 1.45"


@pytest.mark.slow
def test_without_waiting_nodes_learn_in_less_than_half_of_the_time(tmp_path: Path) -> None:
    def measure_time_to_accuracy(rounds: int, staleness: int) -> float:
        """Return the virtual seconds after which the nodes read 80 % of the digits."""
        network = f"latency = 0.5, stragglers = 0.1, staleness = {staleness}"
        (tmp_path / "run.toml").write_text(
            f"federation = {{rounds = {rounds}, lockstep = true, {network}}}\n"
            "nodes = {count = 24, byzantine = 2}\nattack = {name = 'alie(z=1.5)'}\nmodel = {name = 'softmax'}\n"
            "training = {lr = 0.5}\nmetrics = {every = 2}\n"
        )
        federation = build_federation(load(tmp_path / "run.toml"), "random_regular:8")
        federation.train(rounds)
        learned = (report for report in federation.history if report.metrics.get("accuracy", 0) > 0.8)
        return next(learned).virtual_seconds or 0

    assert measure_time_to_accuracy(60, staleness=3) < measure_time_to_accuracy(40, staleness=0) / 2


@pytest.mark.parametrize("lockstep", [False, True])
def test_with_staleness_a_vector_is_for_all_neighbours(lockstep: bool) -> None:
    async def send_to_one_neighbour(node: NodeContext) -> None:
        while (t := await node.turn()) is not None:
            await node.send(node.receivers(t)[:1], "half", torch.ones(3), t)

    with pytest.raises(FederationError, match=r"all receivers\(t\)"):
        train_gossip(lockstep, "full", "ios", rounds=ASYNC_ROUNDS, program=send_to_one_neighbour)


def test_too_many_malicious_neighbours_and_a_memory_of_updates_warn(caplog: pytest.LogCaptureFixture) -> None:
    train_gossip(True, "full", "momentum | ios", ("ipm", "ipm"), count=1)
    assert re.search(r"node 0 .*2 malicious.*f=1", caplog.text)
    assert re.search(r"remembers updates.*gossip", caplog.text)


def test_staleness_is_refused_where_it_means_nothing() -> None:
    with pytest.raises(FederationError, match=r"staleness .*set latency"):
        Rounds(staleness=2)
    with pytest.raises(FederationError, match=r"staleness.*deadline=1"):
        Rounds(staleness=2, latency=0.5, deadline=1.0)
    with pytest.raises(FederationError, match=r"staleness .*got -1"):
        Rounds(staleness=-1, latency=0.5)
    with pytest.raises(FederationError, match="staleness or the checkpoint"):
        train_gossip(False, "full", "ios", rounds=ASYNC_ROUNDS, checkpoint=Checkpoint("saved"))


def test_churn_and_loss_are_refused_where_they_mean_nothing() -> None:
    for graph in ("star", "cluster:2"):
        with pytest.raises(FederationError, match=r"without a server.*loss"):
            train_gossip(False, graph, "median", rounds={"loss": 0.1})
    with pytest.raises(FederationError, match=r"churn .*got 1"):
        Rounds(churn=1)
    with pytest.raises(FederationError, match=r"latency .*got inf"):
        Rounds(latency=float("inf"))
    with pytest.raises(FederationError, match=r"bandwidth .*got -1"):
        Rounds(bandwidth=-1)
