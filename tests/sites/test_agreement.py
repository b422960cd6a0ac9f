"""Sites with their own tables agree on one description: the cases of tests/data/inputs/tables, and their kin."""

import asyncio
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from PIL import Image

from byzflow.cli import group
from byzflow.errors import ByzflowError, QuorumLost
from byzflow.federation.processes import description_agreement
from byzflow.federation.processes.description_agreement import Agreement
from byzflow.learning import load_model
from byzflow.learning.description.schema import Description
from tests.federation.remote_runs import create_trusted_keys, wait_until
from tests.sites.site_runs import DEFAULT_KEYS, SITES_FOLDER, SiteRun, run_processes_to_end

pytestmark = pytest.mark.medium

CLEAN_CSV = "right.csv"
TWO_ROUNDS = "federation.rounds=2"


@pytest.fixture(autouse=True)
def _agreement_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Peers pass claims on at once, and stay for a neighbour on a slow machine."""
    monkeypatch.setattr(description_agreement, "SEND_INTERVAL_S", 0.01)
    monkeypatch.setattr(description_agreement, "HAND_OVER_S", 300.0, raising=False)


@pytest.mark.parametrize("file", [CLEAN_CSV, "rows_in_another_order.csv", "columns_in_another_order.csv"])
def test_the_order_of_rows_and_columns_does_not_matter(tmp_path: Path, file: str) -> None:
    outcomes = SiteRun(tmp_path).run({"server": CLEAN_CSV, 0: file, 1: file})
    assert outcomes["server"].metrics["accuracy"] == 1


@pytest.mark.parametrize("file", ["lacks_a_word.csv", "lacks_a_class.csv"])
def test_sites_that_lack_a_word_or_a_class_take_part(tmp_path: Path, file: str) -> None:
    outcomes = SiteRun(tmp_path).run({"server": CLEAN_CSV, 0: file, 1: file}, "federation.rounds=15")
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert outcomes[0].metrics["accuracy"] > 0.9


@pytest.mark.parametrize("file", ["names_alone.csv", "nowhere.csv"])
def test_the_server_needs_no_samples_and_its_file_predicts_alone(tmp_path: Path, file: str) -> None:
    sites = SiteRun(tmp_path)
    assert sites.run({"server": file, 0: CLEAN_CSV, 1: "lacks_a_word.csv"})["server"].metrics["accuracy"] > 0.9
    assert load_model(sites.model).predict({"age": 70, "pulse": 80, "smoker": "no"}).tolist() == ["mild"]


def test_a_site_without_samples_ends_at_once(tmp_path: Path) -> None:
    for file, message in (("nowhere.csv", "there is no file"), ("names_alone.csv", "gives node 0 no samples")):
        with pytest.raises(ByzflowError, match=message):
            SiteRun(tmp_path).process(0, file)


def test_a_resumed_server_gives_its_stored_description_to_the_sites(tmp_path: Path) -> None:
    sites = SiteRun(tmp_path, f"federation.checkpoint={tmp_path / 'saved'}")
    sites.run({"server": "nowhere.csv", 0: CLEAN_CSV, 1: CLEAN_CSV}, TWO_ROUNDS)
    stored = load_model(sites.model).description
    processes = {node: sites.process(node, "lacks_a_class.csv", "federation.rounds=4") for node in (0, 1)}
    sites.lines[0].clear()
    processes["server"] = sites.process("server", "nowhere.csv", "federation.rounds=4", "federation.resume=true")
    assert asyncio.run(run_processes_to_end(processes))[0].rounds == 4
    assert load_model(sites.model).description == stored
    assert not any("has described" in line for line in sites.lines[0])


def test_with_a_written_description_no_node_sends_a_claim(tmp_path: Path) -> None:
    file = tmp_path / "data.toml"
    assert CliRunner().invoke(group, ["describe", str(SITES_FOLDER / "sites.toml"), "-o", str(file)]).exit_code == 0
    sites = SiteRun(tmp_path, TWO_ROUNDS, f"data.description={file}")
    files = {"server": "nowhere.csv", 0: "lacks_a_word.csv", 1: "columns_in_another_order.csv"}
    processes = {node: sites.process(node, name) for node, name in files.items()}
    assert not any(isinstance(process, Agreement) for process in processes.values())
    assert len({outcome.digest for outcome in asyncio.run(run_processes_to_end(processes)).values()}) == 1


def test_a_malformed_claim_is_left_out_and_its_node_still_trains(tmp_path: Path) -> None:
    class MalformedClaim:
        def to_json(self) -> bytes:
            return b'{"label": {"classes": 7}}'

    names = {"server": "server", **{node: f"node-{node}" for node in range(4)}}
    keys = create_trusted_keys(tmp_path, *names.values())
    sites = SiteRun(tmp_path, TWO_ROUNDS, "nodes.count=4", "aggregation.f=1", "server.bind_host=127.0.0.1")
    processes = {node: sites.process(node, CLEAN_CSV, keys=keys[name]) for node, name in names.items()}
    processes[3]._own = MalformedClaim()
    assert asyncio.run(run_processes_to_end(processes))[3].rounds == 2
    assert any(re.search(r"claim of 3 .*rejected", line) for line in sites.lines["server"])


def test_too_few_sites_end_the_server(tmp_path: Path) -> None:
    with pytest.raises(QuorumLost, match=r"0 of 2 .*described.*missing: 0, 1"):
        SiteRun(tmp_path).run({"server": CLEAN_CSV}, "federation.patience=0.05")


def collect_agreed_descriptions(processes: dict[Any, Any]) -> list[Description]:
    async def agree_on_description() -> list[Any]:
        async with asyncio.timeout(300):
            return await asyncio.gather(*map(finish_agreement, processes.values()))

    return asyncio.run(agree_on_description())


@pytest.mark.parametrize(("topology", "f"), [("ring", 0), ("k_regular:4", 1), ("random_matchings", 0)])
def test_peers_find_the_same_description(tmp_path: Path, topology: str, f: int) -> None:
    files = ["lacks_a_word.csv", "lacks_a_class.csv", "columns_in_another_order.csv", CLEAN_CSV] * 2
    sites = SiteRun(tmp_path, "nodes.count=8", f"federation.topology={topology}", f"aggregation.f={f}", peers=8)
    descriptions = collect_agreed_descriptions({node: sites.process(node, file) for node, file in enumerate(files)})
    assert len(set(descriptions)) == 1
    assert (descriptions[0].shape, descriptions[0].outputs) == ((5,), 3)


async def finish_agreement(process: Any) -> Description:
    """Return the description of a peer, which has no open socket left."""
    successor = await process.make_successor()
    assert not process.network.hub.links
    assert not process.network.hub._serving
    assert all(task.done() for task in process.network._dialling)
    return successor.deployment.description


def test_a_peer_with_all_claims_stays_for_a_neighbour_that_is_not_linked_yet(tmp_path: Path) -> None:
    """Peer 3 needs the claim of 0 from 0 itself, since it believes no single neighbour. It dials 0 last."""
    sites = SiteRun(tmp_path, "nodes.count=4", "federation.topology=ring", "aggregation.f=1", peers=4)
    peers = [sites.process(node, CLEAN_CSV) for node in range(4)]
    may_dial, dial = asyncio.Event(), peers[3].network._stay_connected
    rounds_with_all_claims, forward = 0, peers[0]._forward_claims

    async def dial_late(node: int, url: str) -> None:
        if node == 0:
            await may_dial.wait()
        await dial(node, url)

    def count_and_forward() -> None:
        nonlocal rounds_with_all_claims
        forward()
        rounds_with_all_claims += 1

    peers[3].network._stay_connected, peers[0]._forward_claims = dial_late, count_and_forward
    peers[0]._claims = {node: peer._own.to_json() for node, peer in enumerate(peers)}

    async def agree_on_description() -> list[Description]:
        tasks = [asyncio.create_task(finish_agreement(peer)) for peer in peers]
        await wait_until(lambda: tasks[0].done() or (rounds_with_all_claims > 3 and 0 in peers[1]._claims))
        assert not tasks[0].done()
        assert 0 not in peers[3]._claims
        may_dial.set()
        return await asyncio.gather(*tasks)

    assert len(set(asyncio.run(agree_on_description()))) == 1


@pytest.mark.parametrize("fault", ["dead", "silent", "dials again"])
def test_a_neighbour_that_confirms_nothing_holds_no_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(description_agreement, "HAND_OVER_S", 0.1)
    sites = SiteRun(tmp_path, "nodes.count=2", "federation.topology=full", peers=2)
    honest, faulty = (sites.process(node, CLEAN_CSV) for node in range(2))
    faulty._collect_claims = asyncio.Event().wait
    faulty.network.handlers["claims"] = lambda message: None

    async def agree_on_description() -> None:
        staying = asyncio.create_task(faulty.make_successor())
        leaving = asyncio.create_task(finish_agreement(honest))
        await wait_until(lambda: 1 in honest._claims)
        if fault == "dead":
            staying.cancel()
        await wait_until(lambda: (fault == "dials again" and faulty.network.disconnect(0, "again")) or leaving.done())
        staying.cancel()
        await asyncio.gather(staying, return_exceptions=True)
        assert (await leaving).outputs == 3

    asyncio.run(agree_on_description())


def test_a_peer_cannot_forge_the_claims_that_it_passes_on(tmp_path: Path) -> None:
    sites = SiteRun(tmp_path, "nodes.count=8", "federation.topology=k_regular:4", "aggregation.f=1", peers=8)
    processes = {node: sites.process(node, CLEAN_CSV) for node in range(8)}
    honest = processes[0]._own
    processes[7]._claims = dict.fromkeys(range(8), honest.to_json().replace(b'"age"', b'"forged"'))
    forger = processes.pop(7)
    forger._collect_claims = asyncio.Event().wait  # it stays, and sends its claims to each neighbour

    async def agree_on_description() -> list[Any]:
        forging = asyncio.create_task(forger.make_successor())
        async with asyncio.timeout(300):
            successors = await asyncio.gather(*(process.make_successor() for process in processes.values()))
        forging.cancel()
        await asyncio.gather(forging, return_exceptions=True)
        return [[column.name for column in peer.deployment.description.columns] for peer in successors]

    assert asyncio.run(agree_on_description()) == [["age", "pulse", "smoker"]] * 7


@pytest.mark.parametrize("late", [0, 2], ids=["listens", "dials"])
def test_a_peer_that_starts_again_gets_the_description_of_the_others(tmp_path: Path, late: int) -> None:
    sites = SiteRun(tmp_path, TWO_ROUNDS, "nodes.count=3", "federation.topology=full", peers=3)
    processes = {node: sites.process(node, CLEAN_CSV) for node in range(3)}

    async def run_with_restarted_peer() -> Any:
        async with asyncio.timeout(300):
            successors = await asyncio.gather(*(process.make_successor() for process in processes.values()))
        return await run_processes_to_end(
            dict(enumerate(successors)) | {late: sites.process(late, "lacks_a_class.csv")}
        )

    assert [outcome.rounds for outcome in asyncio.run(run_with_restarted_peer()).values()] == [2, 2, 2]
    assert len({load_model(tmp_path / f"model-{node}.safetensors").description for node in range(3)}) == 1


def test_sites_agree_on_the_size_and_colours_of_images(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    for site, shape in enumerate([(8, 8), (12, 16, 3)]):
        for number in range(12):
            (folder := tmp_path / str(site) / ("dark", "light")[number % 2]).mkdir(parents=True, exist_ok=True)
            pixels = rng.integers(0, 60, shape) + 190 * (number % 2)
            Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{number}.png")
    sites = SiteRun(
        tmp_path, "federation.rounds=10", "data.label=''", "model.name=cnn", "training.lr=0.03", file=DEFAULT_KEYS
    )
    sites.run({"server": "nowhere", 0: tmp_path / "0", 1: tmp_path / "1"})
    model = load_model(sites.model)
    assert model.description.shape == (3, 8, 8)
    assert model.predict([Image.new("L", (50, 40), 230), str(tmp_path / "1/dark/0.png")]).tolist() == ["light", "dark"]


def test_sites_agree_on_the_scale_of_a_regression(tmp_path: Path) -> None:
    for site in (0, 1):
        sizes = np.random.default_rng(site).uniform(30 * site, 30 * site + 40, 60)
        (tmp_path / f"{site}.csv").write_text("size,outcome\n" + "".join(f"{x},{1000 + 20 * x}\n" for x in sizes))
    sites = SiteRun(tmp_path, "data.task=regression", "model.name=softmax", "training.lr=0.1", "training.momentum=0.5")
    outcomes = sites.run({"server": "nowhere.csv", 0: tmp_path / "0.csv", 1: tmp_path / "1.csv"})
    assert outcomes["server"].metrics["r2"] > 0.99
    assert load_model(sites.model).predict({"size": 10})[0] == pytest.approx(1200, abs=10)
