"""A server and its workers over TCP: healthy runs, stragglers, invalid messages and authentication."""

import asyncio
import re
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from byzflow.errors import FederationError, LinkClosed, QuorumLost, WireError
from byzflow.federation.nodes import LearnerNode
from byzflow.federation.processes import node_process
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.process_roles import Server, Worker
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.transport.hub import Hub
from byzflow.transport.link import Frame
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import PREFIX, Limits, decode_frame, encode_frame, read_header, read_lengths
from tests.federation.remote_runs import (
    compute_simulated_digest,
    create_trusted_keys,
    free_port,
    has_equal_digests,
    make_deployment_from_settings,
    make_star_settings,
    run_star,
    wait_until,
)

# ---------------------------------------------------------------------- a run in which all goes well


@pytest.mark.medium
def test_server_and_workers_end_each_round_with_the_same_model_and_it_learns() -> None:
    """The configured lr and momentum count at the server, too."""
    settings = make_star_settings(free_port(), honest=3, byzantine=1, federation={"rounds": 10, "quorum": 4})
    server, outcomes = asyncio.run(run_star(settings))
    assert [report.round for report in server.history] == list(range(10))
    assert all(has_equal_digests(report) for report in server.history)
    assert set(server.history[-1].digests[server.model.digest()]) == {"server", 0, 1, 2, 3}
    assert {outcome.digest for outcome in outcomes} == {server.model.digest()}
    assert {outcome.rounds for outcome in outcomes} == {10}
    losses = server.history.metric("loss")
    assert losses[-1] < 0.8 * losses[0]
    assert all(outcome.metrics["loss"] == pytest.approx(losses[-1]) for outcome in outcomes)


async def aggregate_twice_per_round(node: NodeContext) -> None:
    """A program of a user's own for a star: the server asks for a second opinion on the step that it would take."""
    while (t := await node.turn()) is not None:
        if node.id == node.centre:
            step = await node.aggregate(t, await node.recv("first", t, node.senders(t)))
            await node.send(node.receivers(t), "draft", step, t)
            step = await node.aggregate(t, await node.recv("second", t, node.senders(t)))
            await node.apply(step, t)
            await node.send(node.receivers(t), "final", step, t)
        else:
            own = await node.train(t)
            await node.send([node.centre], "first", own, t)
            draft = (await node.recv("draft", t, [node.centre], quorum=1)).values[node.centre]
            await node.send([node.centre], "second", None if own is None else (own + draft) / 2, t)
            heard = await node.recv("final", t, [node.centre], quorum=1)
            await node.apply(heard.values[node.centre], t)


@pytest.mark.medium
@pytest.mark.parametrize("exchange", ["gradients", "updates"])
@pytest.mark.parametrize("program", [None, pytest.param("aggregate_twice_per_round", id="clipped_twice")])
def test_processes_make_the_same_model_bit_by_bit_as_one_process(exchange: str, program: str | None) -> None:
    federation_keys = {"rounds": 5, "quorum": 4, "exchange": exchange, "program": program and f"{__name__}:{program}"}
    settings = make_star_settings(
        free_port(), honest=3, byzantine=1, federation=federation_keys, training={"weight_decay": 0.01}
    )
    server, _ = asyncio.run(run_star(settings))
    assert server.model.digest() == compute_simulated_digest(settings)


@pytest.mark.medium
def test_the_server_tells_how_often_a_backdoor_works() -> None:
    sections = {"training": {"lr": 0.3, "local_steps": 5}, "federation": {"exchange": "updates"}}
    settings = make_star_settings(
        free_port(), 4, 1, attack={"name": "backdoor"}, aggregation={"aggregator": "mean", "f": 0}, **sections
    )
    server, _ = asyncio.run(run_star(settings))
    assert server.history[-1].metrics["attack_success"] > 0.7
    assert server.history[-1].metrics["accuracy"] > 0.7


@pytest.mark.slow
def test_workers_may_come_before_their_server_and_one_may_come_late() -> None:
    async def main() -> None:
        deployment = make_deployment_from_settings(
            make_star_settings(free_port(), honest=3, federation={"rounds": 200, "quorum": 2})
        )
        server = Server(deployment)
        async with asyncio.timeout(300):
            early = [asyncio.create_task(Worker(deployment, id).run()) for id in (0, 1)]
            await asyncio.sleep(0.3)
            running = asyncio.create_task(server.run())
            while len(server.history) < 3:
                await asyncio.sleep(0.01)
            assert server.history[-1].absent[2].startswith("never came")
            late = asyncio.create_task(Worker(deployment, 2).run())
            while 2 not in server.network.lines or 2 in server.history[-1].missing:
                await asyncio.sleep(0.01)
            outcomes = await asyncio.gather(*early, late)
            await running
        assert {outcome.digest for outcome in outcomes} == {server.model.digest()}
        assert all(has_equal_digests(report) for report in server.history)

    asyncio.run(main())


@pytest.mark.medium
def test_a_worker_that_is_too_slow_costs_its_own_vectors_alone() -> None:
    async def main() -> None:
        settings = make_star_settings(free_port(), honest=3, federation={"rounds": 8, "quorum": 2, "deadline": 0.05})
        deployment = make_deployment_from_settings(settings)
        server, log_lines = Server(deployment), []

        class SlowLearnerNode(LearnerNode):
            def honest_gradient_for_next_batch(self) -> torch.Tensor:
                late = min(len(server.history) + 4, 8)  # rounds go on without it
                while len(server.history) < late:
                    time.sleep(0.01)
                return super().honest_gradient_for_next_batch()

        slow = Worker(deployment, 2, say=log_lines.append)
        node = deployment.node(2)
        node.__class__ = SlowLearnerNode
        slow.deployment = replace_node_factory(deployment, node)
        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            group.create_task(server.run())
            outcomes = [group.create_task(role.run()) for role in (Worker(deployment, 0), Worker(deployment, 1), slow)]
        assert {task.result().digest for task in outcomes} == {server.model.digest()}
        assert any("rounds behind" in line for line in log_lines)  # it jumped
        assert sum(2 in report.missing for report in server.history) >= 5
        assert all(2 not in report.weights for report in server.history if 2 in report.missing)

    asyncio.run(main())


def replace_node_factory(deployment: Deployment, node: Any) -> Deployment:
    """The same run, but for the node that it makes."""
    return replace(deployment, node=lambda id: node)


# ---------------------------------------------------------------------- who lies, and is refused


class GatedStartServer(Server):
    """A server that begins once `may_begin()` holds."""

    def may_begin(self) -> Any:
        return False

    async def _wait_for_quorum(self) -> None:
        await wait_until(lambda: self.may_begin())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(node_process, "CONNECT_GRACE_S", 0.0)
            await super()._wait_for_quorum()


class ScriptedClient:
    """A client that sends arbitrary frames: `await ScriptedClient.register(server, 3)`."""

    def __init__(self, hub: Hub, link: SocketLink, server: GatedStartServer) -> None:
        self.hub, self.link, self.server = hub, link, server
        self.heard: list[Frame] = []

    @classmethod
    async def register(cls, server: Any, node: Any, **overrides: Any) -> ScriptedClient:
        terms = server.deployment.contract
        hub = Hub(purpose=f"federation:{terms.run}", limits=Limits())
        link = await hub.dial(server.network.hub.url, "x", attempts=20)
        frame = terms.make_registration(node)
        for place, value in overrides.items():
            frame.body[("node", "run", "schema", "terms").index(place)] = value
        await link.send(frame)
        return cls(hub, link, server)

    async def receive_frame(self) -> Frame:
        async with asyncio.timeout(300):
            return await self.link.recv()

    async def receive_until_stop(self, on_message: Any = None) -> None:
        """Start the rounds, and receive until "stop". `on_message(type, round)` is awaited for each message."""
        self.server.may_begin = self.are_all_frames_handled
        while (frame := await self.link.recv()).kind != "message" or frame.body[2] != "stop":
            if on_message is not None and frame.kind == "message":
                await on_message(frame.body[2], frame.body[3])
        await self.link.close()

    def are_all_frames_handled(self) -> bool:
        """Return whether the server has handled all that this client has sent."""
        line = self.server.network.lines.get(3)
        return not self.link.open or (
            line is not None and line.link._taken == self.link._sent and not line.link._frames
        )

    async def send_message(self, type: str, value: Any, round: int | None, server: Server, **overrides: Any) -> None:
        frame = server.deployment.contract.message(type, value, round, 0)
        for place, replacement in overrides.items():
            frame.body[("run", "schema", "type", "round", "version").index(place)] = replacement
        await self.link.send(frame)


async def wait_until_listening(server: Server) -> None:
    while server.network.hub._server is None:
        await asyncio.sleep(0.001)


def run_star_with_client(client_script: Any, **federation: Any) -> Server:
    """Run three honest workers beside `client_script(server)`, which acts as the fourth. Return the server."""

    async def main() -> Server:
        federation_keys = {"rounds": 6, "quorum": 3, "deadline": 0.02} | federation
        deployment = make_deployment_from_settings(
            make_star_settings(free_port(), honest=4, federation=federation_keys)
        )
        server = GatedStartServer(deployment)

        async def run_script_then_begin() -> None:
            with suppress(LinkClosed):
                await client_script(server)
            server.may_begin = lambda: True

        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            group.create_task(server.run())
            await wait_until_listening(server)
            group.create_task(run_script_then_begin())
            outcomes = [group.create_task(Worker(deployment, id).run()) for id in (0, 1, 2)]
        assert {task.result().digest for task in outcomes} == {server.model.digest()}
        assert len(server.history) == federation_keys["rounds"]
        return server

    return asyncio.run(main())


@pytest.mark.medium
def test_a_silent_worker_costs_one_deadline_a_round_and_is_named() -> None:

    async def register_and_stay_silent(server: Server) -> None:
        client = await ScriptedClient.register(server, 3)
        await client.receive_until_stop()

    server = run_star_with_client(register_and_stay_silent)
    assert all(report.missing == (3,) for report in server.history)
    assert all("connected, but silent" in report.absent[3] for report in server.history)
    assert max(report.seconds for report in server.history) < server.common.rounds.patience


@pytest.mark.medium
@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ({"type": "update", "value": torch.zeros(7)}, "update: a vector of another length or dtype"),
        ({"type": "update", "value": "short"}, "update: no vector"),
        ({"type": "update", "value": "float64"}, "update: a vector of another length or dtype"),
        ({"type": "step", "value": None}, "of a type that is not accepted here"),
        ({"type": "stop", "value": None}, "of a type that is not accepted here"),
        ({"type": "digest", "value": "x"}, "digest: no digest"),
        ({"type": "digest", "value": "\x1b[2J" * 16}, "digest: no digest"),
        ({"type": "update", "value": None, "run": "other"}, "of another run or model"),
        ({"type": "update", "value": None, "schema": "other"}, "of another run or model"),
        ({"type": "update", "value": None, "version": 3}, "by another version of the graph"),
        ({"type": "update", "value": None, "round": -1}, "invalid round number"),
        ({"type": "update", "value": None, "round": True}, "invalid round number"),
        ({"type": "update", "value": None, "round": 10**6}, "too far ahead"),
        ({"type": "update", "value": None, "round": None}, "of no round"),  # else 64 models of it would stay here
    ],
)
def test_invalid_messages_are_refused_and_attributed(said: dict[str, Any], reason: str) -> None:
    """The honest go on, and nobody waits for a vector that is refused."""
    fields = dict(said)
    if fields["value"] == "float64":
        fields["value"] = torch.zeros(330, dtype=torch.float64)
    type, value, round = fields.pop("type"), fields.pop("value"), fields.pop("round", 0)

    async def send_invalid_message(server: Server) -> None:
        client = await ScriptedClient.register(server, 3)
        await client.send_message(type, value, round, server, **fields)
        await client.receive_until_stop()

    server = run_star_with_client(send_invalid_message, rounds=2)
    assert server.network.mailbox("server").refused[3][reason] == 1
    if reason != "too far ahead":
        assert any(reason in reasons for peer, reasons in server.network.refused.items() if "127.0.0.1" in peer)
    assert not server.network.mailbox("server").refused.keys() & {0, 1, 2}


@pytest.mark.medium
def test_a_late_vector_does_not_count_in_the_next_round() -> None:

    async def send_late_updates(server: Server) -> None:
        client = await ScriptedClient.register(server, 3)

        async def reply_to_finished_rounds(type: str, round: int) -> None:
            for late in (round - 1, round) if type == "step" and round else ():
                await client.send_message("update", torch.full((330,), 1e3), late, server)

        await client.receive_until_stop(reply_to_finished_rounds)

    server = run_star_with_client(send_late_updates)
    assert server.network.mailbox("server").refused[3]["late: its round is over"] >= 5
    assert all(3 in report.missing and 3 not in report.weights for report in server.history)


@pytest.mark.medium
def test_a_vector_of_nan_is_rejected_and_one_sent_twice_counts_once() -> None:
    async def send_nan_twice(server: Server) -> None:
        client = await ScriptedClient.register(server, 3)
        for _ in range(2):
            await client.send_message("update", torch.full((330,), torch.nan), 1, server)
        await client.receive_until_stop()

    server = run_star_with_client(send_nan_twice, rounds=2)
    assert server.history[1].rejected == {3: "NaN or Inf"}
    assert server.network.mailbox("server").refused[3]["sent twice"] == 1


@pytest.mark.medium
def test_a_second_registration_is_refused_and_blocks_nobody_and_a_dead_one_is_replaced() -> None:
    """A node cannot register the id of another, from another connection."""

    async def register_taken_and_freed_ids(server: Server) -> None:
        while 0 not in server.network.lines:
            await asyncio.sleep(0.01)
        duplicate = await ScriptedClient.register(server, 0)
        reply = await duplicate.receive_frame()
        assert reply.kind == "busy"
        assert "registered already" in reply.body
        client = await ScriptedClient.register(server, 3)
        assert (await client.receive_frame()).kind == "registered"
        bytes_before = server.network.total_bytes
        await client.link.close()
        while 3 in server.network.lines:
            await asyncio.sleep(0.01)
        assert all(now >= before > 0 for now, before in zip(server.network.total_bytes, bytes_before, strict=True))
        again = await ScriptedClient.register(server, 3)
        assert (await again.receive_frame()).kind == "registered"
        await again.receive_until_stop()

    server = run_star_with_client(register_taken_and_freed_ids)
    refusals = [reason for reasons in server.network.refused.values() for reason in reasons]
    assert len(refusals) == 1
    assert refusals[0].startswith("0 is registered already")
    assert all(0 not in report.missing for report in server.history)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"node": 9}, r"unknown node 9.*0, 1, 2, 3"),
        ({"node": "server"}, "unknown node 'server'"),
        ({"node": True}, "malformed registration"),
        ({"node": [1]}, "must be a registration"),
        ({"run": "other"}, "run 'byzflow', not 'other'"),
        ({"schema": "0" * 64}, "the models differ"),
        ({"terms": {"training.momentum": 0.5}}, r"training.lr .*not set there, 0.05"),
        ({"terms": {"x": torch.zeros(2)}}, "malformed registration"),
    ],
)
def test_a_node_of_another_run_cannot_register(other: dict[str, Any], reason: str) -> None:
    async def assert_registration_refused(server: Server) -> None:
        client = await ScriptedClient.register(server, **({"node": 3} | other))
        reply = await client.receive_frame()
        assert reply.kind == "refused"
        assert re.search(reason, reply.body)

    server = run_star_with_client(assert_registration_refused, rounds=1)
    assert sum(sum(counts.values()) for counts in server.network.refused.values()) == 1


def test_a_worker_with_another_file_ends_with_the_reason() -> None:
    async def main() -> None:
        port = free_port()
        server = Server(make_deployment_from_settings(make_star_settings(port)))
        running = asyncio.create_task(server.run())
        other = make_deployment_from_settings(make_star_settings(port, training={"lr": 0.5}))
        with pytest.raises(FederationError, match=r"training.lr .*0.5 there, 0.05"):
            await Worker(other, 0).run()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    asyncio.run(main())


@pytest.mark.medium
def test_a_frame_longer_than_the_model_is_refused_before_it_is_read() -> None:
    async def send_oversized_update(server: Server) -> None:
        client = await ScriptedClient.register(server, 3)
        await client.send_message("update", torch.zeros(10_000), 0, server)
        await client.receive_until_stop()

    server = run_star_with_client(send_oversized_update, rounds=2)
    assert any("the limit is" in reason for reasons in server.network.refused.values() for reason in reasons)
    assert "sent an invalid frame" in server.history[0].absent[3]


def test_a_worker_that_asks_again_and_again_is_sent_the_model_once_a_round() -> None:
    inits: list[int] = []

    async def request_model_repeatedly(server: Server) -> None:
        client = await ScriptedClient.register(server, 3)
        for _ in range(50):
            await client.send_message("sync", None, 0, server)

        async def record_init_round(type: str, round: int) -> None:
            if type == "init":
                inits.append(round)

        await client.receive_until_stop(record_init_round)

    run_star_with_client(request_model_repeatedly, rounds=3)
    assert len(inits) <= 1 + 4


@pytest.mark.medium
def test_a_worker_whose_model_differs_is_reported_and_sent_the_right_one() -> None:
    async def main() -> None:
        deployment = make_deployment_from_settings(make_star_settings(free_port(), honest=3, federation={"rounds": 60}))
        log_lines: list[str] = []
        server, worker = Server(deployment, say=log_lines.append), Worker(deployment, 2)
        node = deployment.node(2)
        assert isinstance(node, LearnerNode)
        worker.deployment = replace_node_factory(deployment, node)
        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            group.create_task(server.run())
            tasks = [group.create_task(role.run()) for role in (Worker(deployment, 0), Worker(deployment, 1), worker)]
            while len(server.history) < 5:
                await asyncio.sleep(0.005)
            # Until the server sees it: a late worker gets the whole model, which mends a flipped bit unseen.
            # A late digest is told of too, but it is in no report.
            while all(map(has_equal_digests, server.history)) and len(server.history) < 50:
                node.learner.model.get().add_(1.0)
                await asyncio.sleep(0.02)
        assert any("2 has another model" in line for line in log_lines)
        assert any(not has_equal_digests(report) for report in server.history)
        assert has_equal_digests(server.history[-1])
        assert tasks[2].result().digest == server.model.digest()

    asyncio.run(main())


def test_too_few_workers_is_an_error_that_names_who_is_missing() -> None:
    async def main() -> None:
        port = free_port()
        worker = asyncio.create_task(Worker(make_deployment_from_settings(make_star_settings(port, honest=3)), 0).run())
        server = GatedStartServer(
            make_deployment_from_settings(make_star_settings(port, honest=3, federation={"patience": 0.05}))
        )
        server.may_begin = lambda: server.network.lines
        with pytest.raises(QuorumLost, match=r"1 of 2 .*0.05 s; missing: .*1 \(never came"):
            await asyncio.wait_for(server.run(), 300)
        assert not worker.done()  # it waits for the next server
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)

    asyncio.run(main())


# ---------------------------------------------------------------------- keys, and the wire


def test_the_key_of_one_worker_does_not_register_another(tmp_path: Path) -> None:
    async def main() -> None:
        folders = create_trusted_keys(tmp_path, "server", "node-0", "node-1")
        settings = make_star_settings(free_port(), honest=2, federation={"quorum": 2}, aggregation={"f": 0})
        settings["server"] |= {"keys": str(folders["server"])}
        settings["nodes"]["addresses"] = {id: {"keys": str(folders["node-1"])} for id in range(2)}
        deployment = make_deployment_from_settings(settings)
        server = Server(deployment)
        running = asyncio.create_task(server.run())
        with pytest.raises(FederationError, match=r"key of node-1 .*node 0"):
            await Worker(deployment, 0).run()
        assert [*server.network.refused] == ["node-1"]
        ((reason, count),) = server.network.refused["node-1"].items()
        assert re.search(r"node-1.*node 0.*'node-0'", reason)
        assert count == 1
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    asyncio.run(main())


def test_a_secret_for_all_is_refused_where_there_are_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BYZPY_HMAC_SECRET", "hush")
    with pytest.raises(FederationError, match="BYZPY_HMAC_SECRET is set"):
        Server(make_deployment_from_settings(make_star_settings(free_port())))


@pytest.mark.slow
def test_a_hundred_thousand_messages_are_encoded_and_decoded_and_none_is_refused() -> None:
    """5,000 more go over a live TLS link below."""
    limits = Limits()
    rng = np.random.default_rng(0)
    values = rng.integers(0, 256, (1000, 8), dtype=np.uint8)
    values[::3, -3:] = 0  # trailing zero bytes
    messages = [bytes(row) for row in values]
    for sequence in range(100_000):
        value = messages[sequence % 1000]
        head, bodies, _ = encode_frame(Frame("message", 1, value), sequence, limits)
        size, body = read_lengths(head[: PREFIX.size], limits)
        header = read_header(head[PREFIX.size :], body, limits)
        assert not bodies
        assert len(head) == PREFIX.size + size
        assert header.sequence == sequence
        if sequence % 100 == 0:
            assert decode_frame(header, np.empty(0, np.uint8)).body == value


@pytest.mark.medium
def test_no_message_on_an_authenticated_link_is_refused_and_a_replayed_one_ends_it(tmp_path: Path) -> None:
    """The link has TLS, with a key for each side."""
    folders, count = create_trusted_keys(tmp_path, "server", "worker-0"), 5_000
    received: list[Any] = []

    async def main() -> None:
        served: list[SocketLink] = []

        async def record_frames(link: SocketLink) -> None:
            served.append(link)
            while True:
                received.append((await link.recv()).body)

        async with Hub("tcp://127.0.0.1:0", record_frames, keys=folders["server"]) as hub:
            link = await Hub(keys=folders["worker-0"]).dial(hub.url)
            for number in range(count):
                await link.send(Frame("message", number, [number, bytes(8), torch.zeros(4)]))
            async with asyncio.timeout(300):
                while len(received) < count:
                    await asyncio.sleep(0.01)
            assert served[0].peer == "worker-0"
            assert served[0].refused == {}
            link._sent -= 1  # the number of the last one again
            await link.send(Frame("message", 0, None))
            async with asyncio.timeout(300):
                while served[0].open:
                    await asyncio.sleep(0.01)
            assert any("replayed or lost" in reason for reason in hub.refused["worker-0"])

    asyncio.run(main())
    assert [payload[0] for payload in received] == list(range(count))
    with pytest.raises(WireError):
        read_lengths(b"\0" * PREFIX.size, Limits())
