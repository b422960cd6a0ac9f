"""Nodes without a centre, each a process of its own: the gossip program over links."""

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from subprocess import DEVNULL
from typing import Any

import pytest
import torch

from byzflow.actors.mailbox import Message
from byzflow.config import schemas
from byzflow.config.config import Config
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import FederationError, QuorumLost
from byzflow.federation.processes.process_roles import Peer
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.transport.hub import Hub
from byzflow.transport.wire import Limits
from tests.federation.remote_runs import (
    block_until,
    make_deployment_from_settings,
    make_gossip_settings,
    read_metrics_lines,
    start_node_process,
    write_settings,
)

DEADLINE_S = 4.0  # of the rounds that a node delays


def make_peers(settings: dict[str, Any]) -> list[Peer]:
    """All nodes of a file."""
    deployment = make_deployment_from_settings(settings)
    return [Peer(deployment, id) for id in range(settings["nodes"]["count"])]


async def run_peers(peers: Sequence[Peer]) -> list[Any]:
    """All at once, to the end."""
    async with asyncio.timeout(300):
        return await asyncio.gather(*(peer.run() for peer in peers))


async def mix_twice_per_round(node: NodeContext) -> None:
    """A program of a user's own: neighbours exchange their models, and what they made of them, too."""
    while (t := await node.turn()) is not None:
        model = await node.train(t)
        for type in ("first", "second"):
            await node.send(node.receivers(t), type, model, t)
            heard = await node.recv(type, t, node.senders(t))
            model = await node.aggregate(t, heard, model)
        await node.adopt(model, t)


async def gossip_with_delaying_peer(node: NodeContext) -> None:
    """The program of all nodes, of which the last one sends just before the deadline."""
    while (t := await node.turn()) is not None:
        own = await node.train(t)
        if node.id == 7:
            await node.sleep(0.9 * (node.run.rounds.deadline or 0))
        await node.send(node.receivers(t), "half", own, t)
        await node.adopt(await node.aggregate(t, await node.recv("half", t, node.senders(t)), own), t)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("topology", "aggregator", "program"),
    [
        ("full", "median", None),
        ("ring", "median", None),
        ("grid(rows=2)", "gossip", None),
        pytest.param("ring", "median", "mix_twice_per_round", id="ring-median-averaged_twice"),
        ("full", "layerwise(rule=medoid)", None),
        ("full", "auto", None),
    ],
)
def test_one_file_gives_the_same_models_in_one_process_and_in_many(
    topology: str, aggregator: str, program: str | None
) -> None:
    settings = make_gossip_settings(
        honest=3,
        byzantine=1,
        federation={"topology": topology, "quorum": 2, "deadline": 300, "program": program and f"{__name__}:{program}"},
        aggregation={"aggregator": aggregator, "f": 0 if aggregator == "gossip" else 1},
    )
    outcomes = asyncio.run(run_peers(make_peers(settings)))
    config = convert_to_struct(settings, Config, "the file")
    simulation = schemas.find_schema(config)(config)
    simulation.train(config.federation.rounds)
    assert [outcome.digest for outcome in outcomes] == [simulation[id].digest() for id in range(4)]
    if aggregator != "auto":  # it never clips the own model
        assert len({outcome.digest for outcome in outcomes[:3]}) == (1 if topology == "full" else 3)


@pytest.mark.parametrize(("own", "jumps"), [(0, [2]), (1, [])])
def test_a_node_that_hears_that_others_are_done_jumps_to_the_last_round_at_most(own: int, jumps: list[int]) -> None:
    deployment = make_deployment_from_settings(make_gossip_settings(honest=4, federation={"rounds": 3}))
    start_rounds: list[int] = []

    async def main() -> None:
        peer = Peer(deployment, 0)
        peer._run_program_from = lambda round, jumped=False: start_rounds.append(round)  # type: ignore[method-assign]
        peer._over = asyncio.get_running_loop().create_future()
        peer.network.mailbox(0).begin_round(own)
        peer.network.rounds.update({1: 3, 2: 3, 3: 2})  # two of them are done
        peer._handle_vector(Message("half", torch.zeros(deployment.contract.numbers), 3, 2))

    asyncio.run(main())
    assert start_rounds == jumps


def test_a_node_that_jumps_has_the_vectors_that_came_before_it_knew_the_round() -> None:
    """A neighbour sends its last vectors once, when it connects. Two nodes that restart together need them."""
    deployment = make_deployment_from_settings(make_gossip_settings(honest=5))

    async def main() -> Any:
        peer = Peer(deployment, 1)
        peer._run_program_from = lambda round, jumped=False: None  # type: ignore[method-assign]
        peer._over = asyncio.get_running_loop().create_future()
        for sender in (0, 2, 4):
            peer.network.mailbox(1).mark_up(sender)
            for round in (1, 2, 3):
                peer.network.rounds[sender] = round
                peer._handle_vector(
                    Message("half", torch.full((deployment.contract.numbers,), float(sender)), sender, round)
                )
        return await peer.network.mailbox(1).collect("half", 3, [0, 2, 3, 4], quorum=3, patience=60.0)

    assert [*asyncio.run(main()).values] == [0, 2, 4]


@pytest.mark.medium
def test_peers_learn_beside_an_attacker() -> None:
    outcomes = asyncio.run(
        run_peers(make_peers(make_gossip_settings(honest=4, byzantine=1, federation={"rounds": 15})))
    )
    assert min(outcome.metrics["accuracy"] for outcome in outcomes[:4]) > 0.8


@pytest.mark.medium
def test_a_killed_peer_stops_nobody_and_catches_up_after_a_restart() -> None:
    deployment = make_deployment_from_settings(
        make_gossip_settings(honest=4, federation={"rounds": 120}, metrics={"every": 200})
    )

    async def main() -> None:
        log_lines: list[str] = []
        peers = [Peer(deployment, id) for id in range(4)]
        async with asyncio.timeout(300):
            tasks = [asyncio.create_task(peer.run()) for peer in peers]
            while len(peers[0].history) < 10:
                await asyncio.sleep(0.005)
            tasks[3].cancel()
            await asyncio.gather(tasks[3], return_exceptions=True)
            while len(peers[0].history) < 40:
                await asyncio.sleep(0.005)
            assert 3 in peers[0].history[-1].missing
            assert "ago" in peers[0].history[-1].absent[3]
            restarted = Peer(deployment, 3, say=log_lines.append)
            outcome, *others = await asyncio.gather(restarted.run(), *tasks[:3])
        assert any("rounds behind 2 neighbours" in line for line in log_lines)
        assert restarted.history[0].round >= 38
        assert restarted.history[-1].round == 119
        assert outcome.metrics["accuracy"] > 0.8
        assert outcome.metrics["loss"] == pytest.approx(others[0].metrics["loss"], rel=0.1)

    asyncio.run(main())


@pytest.mark.medium
def test_a_silent_neighbour_is_waited_for_until_the_deadline_alone() -> None:
    """The aggregation waits for its quorum, not for one neighbour."""
    deployment = make_deployment_from_settings(
        make_gossip_settings(honest=4, federation={"deadline": 0.05, "rounds": 4})
    )

    async def main() -> None:
        peers = [Peer(deployment, id) for id in range(3)]
        hubs = [Hub(purpose=f"federation:{deployment.contract.run}", limits=Limits()) for _ in peers]

        async def register_and_stay_silent(peer: Peer, hub: Hub) -> None:
            link = await hub.dial(peer.network.hub.url, "3", attempts=20)
            await link.send(deployment.contract.make_registration(3))
            while True:
                await link.recv()

        silent_tasks = [asyncio.create_task(register_and_stay_silent(*pair)) for pair in zip(peers, hubs, strict=True)]
        outcomes = await run_peers(peers)
        assert len(outcomes) == 3
        assert all(3 in report.missing for peer in peers for report in peer.history)
        for task in silent_tasks:
            task.cancel()
        await asyncio.gather(*silent_tasks, return_exceptions=True)

    asyncio.run(main())


@pytest.mark.medium
def test_messages_of_a_non_neighbour_are_refused() -> None:
    deployment = make_deployment_from_settings(
        make_gossip_settings(honest=4, federation={"topology": "ring", "quorum": 2, "rounds": 3})
    )

    async def main() -> Peer:
        peers = [Peer(deployment, id) for id in range(4)]
        opposite = Hub(purpose=f"federation:{deployment.contract.run}", limits=Limits())

        async def send_as_non_neighbour() -> None:
            link = await opposite.dial(peers[0].network.hub.url, "2", attempts=20)
            await link.send(deployment.contract.make_registration(2))
            await link.recv()
            await link.send(deployment.contract.message("half", torch.zeros(deployment.contract.numbers), 0, 0))
            while not peers[0].network.mailbox(0).refused:
                await asyncio.sleep(0.005)
            await link.close()

        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            group.create_task(peers[0].run())
            while peers[0].network.hub._server is None:
                await asyncio.sleep(0.001)
            await send_as_non_neighbour()
            for peer in peers[1:]:
                group.create_task(peer.run())
        return peers[0]

    peer = asyncio.run(main())
    assert peer.network.mailbox(0).refused == {2: {"not a neighbour": 1}}
    assert all(2 not in report.weights for report in peer.history)


def test_too_few_neighbours_are_an_error_that_names_them() -> None:
    deployment = make_deployment_from_settings(make_gossip_settings(honest=3, federation={"patience": 0.05}))
    with pytest.raises(QuorumLost, match=r"0 of 1 .*0.05 s; missing: 1 \(never came"):
        asyncio.run(Peer(deployment, 0).run())


def test_a_peer_needs_an_address() -> None:
    settings = make_gossip_settings(honest=3)
    del settings["nodes"]["addresses"][1]
    with pytest.raises(FederationError, match=r"node 1 .*host and port"):
        Peer(make_deployment_from_settings(settings), 2)


@pytest.mark.slow
@pytest.mark.weekly
def test_eight_processes_of_which_two_are_killed_and_one_comes_learn_on(tmp_path: Path) -> None:
    """The loss falls from the deaths to the newcomer, and from then on."""
    settings = make_gossip_settings(honest=9, federation={"rounds": 1_000_000, "patience": 300.0, "deadline": 1.0})
    settings |= {"aggregation": {"f": 3}, "training": {"lr": 0.001, "momentum": 0.0}}
    settings["metrics"] = {"every": 10, "file": str(tmp_path / "rounds.jsonl")}
    config = write_settings(settings, tmp_path / "nodes.json")

    def read_last_evaluation(node: int = 0) -> dict[str, Any]:
        """The last evaluated round of a node."""
        return next(
            (report for report in reversed(read_metrics_lines(tmp_path / f"rounds-{node}.jsonl")) if report["metrics"]),
            {},
        )

    def wait_until_loss_falls() -> None:
        before = read_last_evaluation()["metrics"]["loss"]
        block_until(lambda: read_last_evaluation()["metrics"]["loss"] < before - 0.001)

    with ExitStack() as stack:
        running = [stack.enter_context(start_node_process(config, "--id", id, output=DEVNULL)) for id in range(8)]
        block_until(lambda: len(read_last_evaluation().get("connected", ())) == 7)
        for killed in (6, 7):
            os.kill(running[killed].pid, signal.SIGKILL)
        block_until(lambda: read_last_evaluation()["connected"] == [1, 2, 3, 4, 5])
        wait_until_loss_falls()
        stack.enter_context(start_node_process(config, "--id", 8, output=DEVNULL))
        block_until(
            lambda: (
                read_last_evaluation()["connected"] == [1, 2, 3, 4, 5, 8]
                and read_last_evaluation()["missing"] == [6, 7]
                and read_last_evaluation(8)
            )
        )
        wait_until_loss_falls()
        assert read_last_evaluation(8)["metrics"]["loss"] == pytest.approx(
            read_last_evaluation()["metrics"]["loss"], rel=0.1
        )


@pytest.mark.weekly
@pytest.mark.slow
def test_a_process_that_delays_its_messages_makes_the_rounds_of_seven_others_a_tenth_longer(tmp_path: Path) -> None:
    """The waits take a tenth of the time at most, and one deadline more."""
    federation_keys = {
        "rounds": 10**6,
        "patience": 300.0,
        "deadline": 3.0,
        "grace": 0.05,
        "program": f"{__name__}:gossip_with_delaying_peer",
    }
    metrics = {"every": 10**6, "file": str(tmp_path / "rounds.jsonl")}
    config = write_settings(
        make_gossip_settings(honest=8, federation=federation_keys, metrics=metrics), tmp_path / "nodes.json"
    )

    def read_fully_connected_rounds() -> list[dict[str, Any]]:
        """The rounds of a node since all others are there."""
        rounds = read_metrics_lines(tmp_path / "rounds-0.jsonl")
        return rounds[next((k for k, report in enumerate(rounds) if len(report["connected"]) == 7), len(rounds)) :]

    with ExitStack() as stack:
        for id in range(8):
            stack.enter_context(start_node_process(config, "--id", id, output=DEVNULL))
        block_until(lambda: sum(report["seconds"] for report in read_fully_connected_rounds()) > 30, 900)
        rounds = read_fully_connected_rounds()
    seconds = [report["seconds"] for report in rounds]
    waits = [duration - median(seconds) for duration in seconds if duration > 1.5]
    print(f"{len(seconds)} rounds in {sum(seconds):.1f} s, {median(seconds):.3f} s each; waits: {waits}")
    assert [report["missing"] for report in rounds].count([7]) > len(rounds) / 2, "it was not late"
    assert sum(waits) < 0.1 * sum(seconds) + 3.0


@pytest.mark.slow
def test_with_grace_a_delaying_peer_does_not_hold_up_seven_others() -> None:
    federation_keys = {"rounds": 12, "deadline": DEADLINE_S, "program": f"{__name__}:gossip_with_delaying_peer"}
    federation_keys["grace"] = DEADLINE_S / 10
    peers = make_peers(make_gossip_settings(honest=8, federation=federation_keys, metrics={"every": 100}))

    async def main() -> None:
        running = [asyncio.create_task(peer.run()) for peer in peers]
        async with asyncio.timeout(300):
            await asyncio.gather(*running[:7])
        running[7].cancel()
        await asyncio.gather(running[7], return_exceptions=True)

    asyncio.run(main())
    assert median(report.seconds for report in peers[0].history) < 0.8 * DEADLINE_S
