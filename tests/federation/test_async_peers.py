"""Peers with `staleness`, which wait for no neighbour."""

import asyncio
import re
import signal
import subprocess
from collections import defaultdict, deque
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow.actors.mailbox import Message
from byzflow.errors import ActorError
from byzflow.federation.processes.node_process import NodeProcess
from byzflow.peers.network.latest import LatestInbox
from byzflow.peers.network.tcp import _Connection
from byzflow.transport.link import Frame
from byzflow.verdicts.files import make_verdict
from tests.federation.paced_peers import PacedPeers, make_async_settings, start_paced_peers
from tests.federation.remote_runs import (
    ENVIRONMENT,
    NODE_COMMAND,
    ROOT,
    block_until,
    make_deployment_from_settings,
    read_metrics_lines,
    wait_until,
    write_settings,
)
from tests.ports import free_port
from tests.preloaded import preloaded_python

DIGITS = {"data": {"name": "digits"}, "training": {"lr": 0.5, "batch_size": 32}}


def list_flagged_nodes(paced: PacedPeers, ids: range, kinds: tuple[str, ...] = ("suspect", "low share")) -> set[str]:
    findings = [finding for id in ids for finding in make_verdict(paced.peers[id].history).findings]
    return {finding.participant for finding in findings if finding.kind in kinds}


def test_a_model_ages_with_the_rounds_of_its_receiver_whatever_its_sender_claims() -> None:
    inbox = LatestInbox(staleness=2)
    for value in range(100):
        inbox.put(Message("half", value, "flood", 10**9))
    inbox.put(Message("half", -1, "modest", 0))
    heard = [inbox.collect("half", ["flood", "modest"]) for _ in range(4)]
    assert [received.values for received in heard] == [{"flood": 99, "modest": -1}] * 3 + [{}]
    assert (
        [received.ages.get("flood") for received in heard]
        == [received.ages.get("modest") for received in heard]
        == [None, 1, 2, None]
    )
    assert heard[-1].failed == ("flood", "modest")
    assert not all(inbox.put(Message(f"type {k}", 0, "flood", 0)) for k in range(100))


def test_a_newer_model_replaces_an_unsent_one() -> None:
    class StuckLink:
        open = True

        def __init__(self) -> None:
            self.sent: list[int] = []
            self.reads = asyncio.Event()

        async def send(self, frame: Frame) -> None:
            self.sent.append(frame.number)
            await self.reads.wait()

    async def main() -> list[int]:
        link: Any = StuckLink()
        connection = _Connection(link)
        sending = asyncio.create_task(connection.send_queued())
        for number in range(100):
            connection.enqueue(Frame("message", number, torch.zeros(1000)), "half")
            await wait_until(lambda: link.sent)
            assert connection.queued_bytes < 3 * 4000
        link.reads.set()
        await connection.outbox.join()
        sending.cancel()
        return link.sent

    assert asyncio.run(main()) == [0, 99]


def test_the_file_of_a_simulation_is_deployed_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    asynchronous = make_deployment_from_settings(make_async_settings(federation={"latency": 0.5}))
    assert "federation.latency" in caplog.text
    assert not asynchronous.run.rounds.simulated
    synchronous = make_deployment_from_settings(make_async_settings(federation={"staleness": 0}))
    with pytest.raises(ActorError, match=r"federation\.staleness"):
        asynchronous.contract.check_registration(synchronous.contract.make_registration(1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "aggregator"),
    [
        ("full", "auto"),
        pytest.param("full", "bridge", marks=pytest.mark.weekly),
        pytest.param("random_regular_each:2", "gossip", marks=pytest.mark.weekly),
    ],
)
def test_three_go_on_without_two_which_then_catch_up_and_all_end(topology: str, aggregator: str) -> None:
    aggregation = {"aggregator": aggregator, "f": int(aggregator != "gossip")}

    async def main() -> None:
        async with start_paced_peers(
            make_async_settings(45, federation={"topology": topology}, aggregation=aggregation)
        ) as paced:
            await paced.run_with_periods([1, 1, 1], 25)
            assert [len(peer.history) for peer in paced.peers.values()] == [25, 25, 25, 0, 0]
            assert {3, 4} <= {node for report in paced.peers[0].history[12:] for node in report.missing}
            await paced.run_with_periods([1] * 5, 6)
            models = [node.get_parameters() for node in paced.nodes.values()]
            assert (models[4] - models[0]).norm() < 0.3 * models[0].norm()
            assert paced.peers[4].history[-1].round > 25
            assert not list_flagged_nodes(paced, range(5), ("suspect",))
            assert not any(peer.network.traffic.refused for peer in paced.peers.values())
            paced.stop_pacing()
            outcomes = await asyncio.gather(*paced.runs.values())
            assert [peer.history[-1].round for peer in paced.peers.values()] == [44] * 5
            assert min(outcome.metrics["accuracy"] for outcome in outcomes) > 0.8

    asyncio.run(main())


@pytest.mark.weekly
@pytest.mark.slow
def test_the_classes_of_a_slow_peer_are_learned_and_it_is_not_suspect() -> None:
    data = {"name": "digits", "partition": "label_skew", "per_node": 2}

    async def main() -> None:
        async with start_paced_peers(make_async_settings(**DIGITS | {"data": data})) as paced:
            await paced.run_with_periods([1, 1, 1, 1, 10], 60)
            metrics = paced.nodes[0].evaluate()
            classes = paced.nodes[4].learner.batches.y.unique().tolist()
            assert sum(metrics[f"recall/{label}"] for label in classes) / 2 > 0.5
            assert not list_flagged_nodes(paced, range(5))

    asyncio.run(main())


@pytest.mark.slow
def test_the_fastest_peer_attacks_and_is_the_only_suspect() -> None:
    async def main() -> None:
        async with start_paced_peers(make_async_settings(byzantine=1, attack={"name": "sign_flip"}, **DIGITS)) as paced:
            await paced.run_with_periods([2, 2, 20, 20, 1], 100)
            assert list_flagged_nodes(paced, range(4)) == {"node 4"}
            assert min(paced.nodes[id].evaluate()["accuracy"] for id in range(2)) > 0.8

    asyncio.run(main())


@pytest.mark.slow
def test_a_peer_behind_a_slow_link_is_not_suspect() -> None:
    def delay_messages(peer: NodeProcess) -> None:
        queues: defaultdict[Any, deque[Message]] = defaultdict(deque)

        def receive_with_delay(message: Message) -> None:
            queue = queues[message.sender]
            queue.append(message)
            if 4 not in (peer.id, message.sender) or len(queue) > 3:
                peer._keep_latest_vector(queue.popleft())

        peer.network.handlers["half"] = receive_with_delay

    async def main() -> None:
        async with start_paced_peers(make_async_settings(**DIGITS)) as paced:
            for peer in paced.peers.values():
                delay_messages(peer)
            await paced.run_with_periods([1] * 5, 30)
            assert not list_flagged_nodes(paced, range(5), ("suspect",))

    asyncio.run(main())


@pytest.mark.slow
def test_one_fast_peer_moves_no_round_and_stays_until_the_others_end() -> None:
    async def main() -> None:
        async with start_paced_peers(make_async_settings(8)) as paced:
            await paced.run_with_periods([1], 7)
            paced.open_gate(0)
            await wait_until(lambda: paced.peers[1]._inbox.claimed_rounds[0] == 7)
            await paced.step_peers(1, 2)
            await wait_until(lambda: paced.is_in_step(0))  # it repeats its last round
            assert [report.round for report in paced.peers[1].history] == [0]
            paced.stop_pacing()
            await asyncio.gather(*paced.runs.values())
            assert [report.round for report in paced.peers[0].history] == list(range(8))

    asyncio.run(main())


@pytest.mark.weekly
@pytest.mark.slow
def test_processes_go_on_with_level_memory_while_two_are_frozen_and_one_resumes(tmp_path: Path) -> None:
    import psutil

    federation = {"checkpoint": "saved", "checkpoint_every": 20}
    data = {"features": 5000, "classes": 50, "train": 500, "test": 50}  # a model of 1 MB
    file = write_settings(
        make_async_settings(10**6, federation=federation, data=data, metrics={"file": "r.jsonl"}), tmp_path / "a.json"
    )

    def list_rounds(id: int) -> list[dict[str, Any]]:
        return read_metrics_lines(tmp_path / f"r-{id}.jsonl")

    def wait_for_rounds(count: int) -> list[int]:
        goals = [len(list_rounds(id)) + count for id in range(3)]
        block_until(lambda: all(len(list_rounds(id)) >= goal for id, goal in enumerate(goals)), 900)
        return [psutil.Process(process.pid).memory_info().rss >> 20 for process in running[:3]]

    with ExitStack() as stack:

        def start_peer(id: int) -> subprocess.Popen[bytes]:
            command = [*NODE_COMMAND, file, "--id", str(id), "--resume"]
            process = stack.enter_context(subprocess.Popen(command, env=ENVIRONMENT, cwd=tmp_path))
            stack.callback(process.kill)
            return process

        running = [start_peer(id) for id in range(5)]
        block_until(
            lambda: all((tmp_path / f"saved/node-{id}/federation.safetensors").exists() for id in range(5)), 900
        )
        for process in running[3:]:
            process.send_signal(signal.SIGSTOP)
        before = wait_for_rounds(30)
        after = wait_for_rounds(100)
        print(f"MB after 30 and 130 rounds: {before}, {after}")
        assert max(new - old for old, new in zip(before, after, strict=True)) < 30
        reached = list_rounds(0)[-1]["round"]
        running[3].send_signal(signal.SIGCONT)
        running[4].kill()
        running[4].wait()
        first_report = list_rounds(4)[0]
        start_peer(4)
        block_until(lambda: all(list_rounds(id)[-1]["round"] > reached for id in (3, 4)), 900)
        assert list_rounds(4)[0] == first_report
    assert not any(report["suspects"] for id in range(5) for report in list_rounds(id))


@pytest.mark.weekly
@pytest.mark.slow
def test_the_example_of_five_peers(tmp_path: Path) -> None:
    ports = [word for id in range(5) for word in ("--set", f"nodes.addresses.{id}.port={free_port()}")]
    environment = ENVIRONMENT | {"TMPDIR": str(tmp_path)}
    environment["PATH"] = f"{Path(preloaded_python()).parent}:{environment['PATH']}"
    command = [ROOT / "examples" / "peers" / "start.sh", *ports, "--set", "federation.patience=300"]
    output = subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout
    accuracies = re.findall(r"done after 200 rounds, accuracy ([\d.]+)", output)
    assert len(accuracies) == 4
    assert min(map(float, accuracies)) > 0.85
    assert len(list(tmp_path.glob("*/saved/node-*/federation.safetensors"))) == 5
