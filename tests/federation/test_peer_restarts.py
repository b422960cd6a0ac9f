"""A peer that restarts from its checkpoint."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow.config.deployment import select_own_checkpoint
from byzflow.errors import FederationError
from byzflow.federation.processes.process_roles import make_process
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.federation.paced_peers import make_async_settings, start_paced_peers
from tests.federation.remote_runs import wait_until


def train_resumable_peers(folder: Path, rounds: int, **keys: Any) -> tuple[dict[Any, Any], dict[Any, Any]]:
    values = {"federation.topology": "full", "federation.checkpoint": str(folder), "federation.resume": True}
    values |= {
        "federation.rounds": rounds,
        "nodes.count": 5,
        "nodes.byzantine": 1,
        "attack.name": "gaussian(sigma=100)",
    }
    values["federation.quorum"] = 4  # so that no round begins without a peer that is slow to connect
    peers = make_processes(make_deployment(make_config(values | {"aggregation.aggregator": "auto"} | keys)))
    return peers, asyncio.run(run_processes(peers.values()))


@pytest.mark.slow
def test_resumed_peers_end_as_if_they_had_never_stopped(tmp_path: Path) -> None:
    _, whole = train_resumable_peers(tmp_path / "whole", 8)
    train_resumable_peers(tmp_path / "parts", 6)
    peers, parts = train_resumable_peers(tmp_path / "parts", 8)
    assert parts == whole
    assert [(report.round, [*report.suspects]) for report in peers[0].history[6:]] == [(6, [4]), (7, [4])]
    peers, again = train_resumable_peers(tmp_path / "parts", 8)
    assert again == whole
    assert peers[0].done == len(peers[0].history) == 8


@pytest.mark.slow
def test_peers_that_stopped_in_different_rounds_go_on(tmp_path: Path) -> None:
    train_resumable_peers(tmp_path, 4)
    for id in range(3):
        file = tmp_path / f"node-{id}" / "federation.safetensors"
        shutil.copy(f"{file}.previous", file)
    peers, _ = train_resumable_peers(tmp_path, 6)
    assert [len(peer.history) - peer.done for peer in peers.values()] == [3, 3, 3, 2, 2]

    shutil.copy(tmp_path / "node-0" / "federation.safetensors", tmp_path / "node-1")
    keys = {"federation.topology": "full", "federation.checkpoint": str(tmp_path), "federation.resume": True}
    with pytest.raises(FederationError, match="node 0, not 1"):
        make_process(make_deployment(make_config(keys | {"federation.rounds": 8})), 1)


@pytest.mark.slow
def test_peers_with_their_own_files_resume_with_their_schema(tmp_path: Path) -> None:
    rows = (f"{k % 7 / 2},{k * k % 11},{k % 2}\n" for k in range(120))
    (tmp_path / "table.csv").write_text("a,b,y\n" + "".join(rows))
    keys: dict[str, Any] = dict.fromkeys(("data.train", "data.test", "data.features", "data.classes"))
    keys |= {"data.name": str(tmp_path / "table.csv"), "data.label": "y", "data.partition": "own", "nodes.count": 3}
    keys["data.person"] = "row"
    keys |= {"federation.topology": "full", "federation.checkpoint": str(tmp_path), "federation.resume": True}
    config = make_config(keys | {"federation.staleness": 2, "federation.deadline": None})

    def make_peers() -> list[Any]:
        return [make_process(make_deployment(select_own_checkpoint(config, "full", id)), id) for id in range(3)]

    async def run_peers(peers: list[Any]) -> list[Any]:
        return await asyncio.gather(*(peer.run() for peer in peers))

    outcomes = asyncio.run(run_peers(make_peers()))
    resumed = make_peers()
    assert [(peer.done, peer.deployment.staleness) for peer in resumed] == [(2, 2)] * 3
    assert asyncio.run(run_peers(resumed)) == outcomes


@pytest.mark.slow
def test_an_asynchronous_peer_keeps_its_model_and_its_exclusions(tmp_path: Path) -> None:
    settings = make_async_settings(
        byzantine=1, attack={"name": "gaussian(sigma=100)"}, federation={"checkpoint": str(tmp_path)}
    )

    async def main() -> None:
        async with start_paced_peers(settings) as paced:
            await paced.run_with_periods([1] * 5, 8)
            model = paced.nodes[3].get_parameters()
            await paced.kill_peer(3)
            await paced.start_peers([3], resume=True)
            assert torch.equal(paced.nodes[3].get_parameters(), model)
            await paced.step_peers(3)
            (report,) = paced.peers[3].history[8:]
            assert (report.round, [*report.suspects], report.weights.get(4, 0)) == (8, [4], 0)

    asyncio.run(main())


@pytest.mark.slow
def test_a_synchronous_peer_keeps_its_exclusions_when_it_jumps(tmp_path: Path) -> None:
    federation = {"checkpoint": str(tmp_path), "staleness": 0, "deadline": 300.0}
    settings = make_async_settings(byzantine=1, attack={"name": "gaussian(sigma=100)"}, federation=federation)

    async def main() -> None:
        async with start_paced_peers(settings) as paced:

            async def run_rounds(count: int) -> None:
                for _ in range(count):
                    await wait_until(lambda: all(map(paced.is_in_step, paced.runs)))
                    for id in paced.runs:
                        paced.open_gate(id)
                await wait_until(lambda: all(map(paced.is_in_step, paced.runs)))

            await run_rounds(8)
            await paced.kill_peer(3)
            await run_rounds(4)
            await paced.start_peers([3], resume=True, waits_for_step=False)
            assert [*paced.peers[3]._aggregator.receiver.list_exclusions(range(5))] == [4]
            paced.stop_pacing()
            await wait_until(lambda: len(paced.peers[3].history) > 9)
            for report in paced.peers[3].history[8:10]:
                assert report.round > 8
                assert ([*report.suspects], report.weights.get(4, 0)) == ([4], 0)

    asyncio.run(main())
