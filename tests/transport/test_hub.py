"""Hubs: handshakes, memory budgets of peers, eviction by score, and reconnection."""

import asyncio
import itertools
import random
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from byzflow.errors import ActorError, LinkClosed, WireError
from byzflow.transport import socket_link
from byzflow.transport.handshake import PROTOCOL
from byzflow.transport.hub import Accounts, Hub, Unreachable, iter_backoff_delays
from byzflow.transport.link import Frame
from byzflow.transport.quota import Budget
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits
from tests.campaigns.frames import serialize_frame
from tests.ports import free_port
from tests.transport.hub_links import LOOPBACK_URL, LinkRecorder, wait_until

MB = 1 << 20


def test_both_sides_know_each_other_and_their_clocks(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        recorder = LinkRecorder()
        async with (
            Hub(LOOPBACK_URL, recorder, keys=key_folders["server"]) as hub,
            Hub(keys=key_folders["one"]) as other,
        ):
            link = await other.dial(hub.url, "a name of its own choice")
            await wait_until(lambda: recorder.links)
            ((claimed_name, served),) = recorder.links.items()
            assert (link.peer, served.peer, claimed_name, served.said) == (
                "server",
                "one",
                claimed_name,
                "a name of its own choice",
            )
            assert max(abs(link.skew), abs(served.skew)) < 30
            assert list(hub.links) == ["one"]
            assert list(other.links) == ["server"]
            await link.close()
            await wait_until(lambda: not hub.links)
            assert not hub.refused

    asyncio.run(main())


def test_another_purpose_is_refused_by_name() -> None:
    async def main() -> None:
        async with Hub(LOOPBACK_URL, LinkRecorder(), purpose="federation:one") as hub:
            with pytest.raises(ActorError, match="serves 'federation:one', not 'actors'"):
                await Hub().dial(hub.url)
            assert sum(next(iter(hub.refused.values())).values()) == 1

    asyncio.run(main())


def test_a_clock_that_is_wrong_is_seen_and_one_that_is_no_number_does_not_matter() -> None:
    async def main() -> None:
        recorder = LinkRecorder()
        async with Hub(LOOPBACK_URL, recorder) as hub:
            for clock in (time.time() + 3600.0, float("nan"), 1e308):
                _, writer = await asyncio.open_connection(hub.host, hub.port)
                writer.write(serialize_frame(Frame("handshake", 1, [PROTOCOL, f"{clock}", "actors", clock, b"n"])))
                await wait_until(lambda: hub.links)
                link = hub.links[next(iter(hub.links))][0]
                await wait_until(lambda link=link: link.said)
                assert link.skew > 3500
                writer.close()
                await wait_until(lambda: not hub.links)

    asyncio.run(main())


def test_a_recorded_connection_is_not_served_again() -> None:
    async def main() -> None:
        served = []
        recorded = bytearray()

        async def receive_one_frame(link: SocketLink) -> None:
            served.append(await link.recv())

        async with Hub(LOOPBACK_URL, receive_one_frame) as hub:

            async def forward_and_record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                hub_reader, hub_writer = await asyncio.open_connection(hub.host, hub.port)

                async def forward_replies() -> None:
                    while data := await hub_reader.read(1000):
                        writer.write(data)

                reply_task = asyncio.create_task(forward_replies())
                while data := await reader.read(1000):
                    recorded.extend(data)
                    hub_writer.write(data)
                hub_writer.close()
                writer.close()
                with suppress(ConnectionError):
                    await reply_task

            proxy = await asyncio.start_server(forward_and_record, "127.0.0.1", 0)
            link = await Hub().dial(f"tcp://127.0.0.1:{proxy.sockets[0].getsockname()[1]}", "honest")
            await link.send(Frame("pay", 1, "again"))
            await wait_until(lambda: served)
            await link.close()
            proxy.close()
            reader, writer = await asyncio.open_connection(hub.host, hub.port)
            writer.write(bytes(recorded))
            with suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), 300)
            writer.close()
            await wait_until(lambda: hub.refused)
            assert len(served) == 1
            assert "a recording is not served" in str(hub.refused)

    asyncio.run(main())


@pytest.mark.medium
def test_a_peer_has_one_budget_for_all_its_links_and_others_their_own(key_folders: dict[str, Path]) -> None:
    """Two links of one peer send what only one may have here; the second is read on once the first is taken."""

    async def main() -> None:
        recorder = LinkRecorder()
        limits = Limits(body=4 * MB)
        async with (
            Hub(LOOPBACK_URL, recorder, keys=key_folders["server"], limits=limits, budget=4 * MB) as hub,
            Hub(keys=key_folders["one"]) as client,
            Hub(keys=key_folders["two"]) as second_client,
        ):
            links = {name: await client.dial(hub.url, name) for name in ("a", "b")}
            links["c"] = await second_client.dial(hub.url, "c")
            await wait_until(lambda: len(recorder.links) == 3)
            array = np.ones(3 * MB, np.uint8)
            sends = [asyncio.create_task(links[name].send(Frame("x", 1, array))) for name in "abc"]
            await wait_until(lambda: recorder.links["c"].frames_in == 3)
            await wait_until(lambda: recorder.links["a"].frames_in + recorder.links["b"].frames_in == 5)
            await wait_until(lambda: recorder.links["a"]._awaits_budget or recorder.links["b"]._awaits_budget)
            first, second = sorted((recorder.links["a"], recorder.links["b"]), key=lambda link: -link.frames_in)
            assert (first.frames_in, second.frames_in) == (3, 2)
            assert second.bytes_in < 2 * MB  # not read on
            for link in (first, second, recorder.links["c"]):
                async with asyncio.timeout(300):
                    assert np.array_equal((await link.recv()).body, array)
            await asyncio.gather(*sends)
            budgets = [quota.budget for quota in hub._quotas.values()]
            assert [budget.used for budget in budgets] == [0, 0]

    asyncio.run(main())


def test_a_frame_larger_than_the_budget_is_refused_and_links_that_end_give_back(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        recorder = LinkRecorder()
        async with (
            Hub(LOOPBACK_URL, recorder, keys=key_folders["server"], budget=2 * MB) as hub,
            Hub(keys=key_folders["one"]) as client,
        ):
            link = await client.dial(hub.url, "a")
            with suppress(LinkClosed):
                await link.send(Frame("x", 1, np.ones(3 * MB, np.uint8)))
            await wait_until(lambda: hub.refused)
            assert "may have 2097152" in str(hub.refused["one"])
            half = await client.dial(hub.url, "half")
            head = serialize_frame(Frame("x", 1, np.ones(2 * MB, np.uint8)), sequence=half._sent)[:MB]
            assert half._transport is not None
            half._transport.write(head)
            await wait_until(lambda: hub._quotas["one"].budget.used)
            next_link = await client.dial(hub.url, "next")
            sending = asyncio.create_task(next_link.send(Frame("x", 1, np.ones(MB, np.uint8))))
            await wait_until(lambda: "next" in recorder.links and recorder.links["next"]._awaits_budget)
            assert recorder.links["next"].frames_in == 2
            await half.close()  # in the middle of its frame
            await wait_until(lambda: recorder.links["next"].frames_in == 3)
            await sending

    asyncio.run(main())


def test_budget_serves_in_order_and_drops_cancelled_requests() -> None:
    budget, served = Budget(10), []
    callbacks = [lambda k=k: served.append(k) for k in range(4)]
    assert budget.acquire(8, callbacks[0])
    assert not budget.acquire(5, callbacks[1])
    assert not budget.acquire(1, callbacks[2])  # there would be room, but it is not its turn
    assert budget.acquire(0, callbacks[3])
    budget.cancel_request(callbacks[1])
    assert served == [2]
    budget.release(8)
    assert budget.used == 1
    with pytest.raises(WireError, match=r"11 bytes.*have 10"):
        budget.acquire(11, callbacks[3])


@pytest.mark.medium
def test_a_full_hub_ends_the_worst_peer_for_a_better_one(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        recorder = LinkRecorder()
        async with (
            Hub(LOOPBACK_URL, recorder, keys=key_folders["server"], connections=2) as hub,
            Hub(keys=key_folders["one"]) as bad,
            Hub(keys=key_folders["two"]) as good,
        ):
            link = await good.dial(hub.url, "good")
            for k in range(5):
                await link.send(Frame("x", k))
            await wait_until(lambda: hub.score("two") >= 7)
            await link.close()
            for _ in range(3):
                link = await bad.dial(hub.url, "bad")
                assert link._transport is not None
                link._transport.write(b"GET / HTTP/1.1\r\n\r\n")
                await wait_until(lambda link=link: not link.open)
            assert hub.score("one") < -20
            idle = [await bad.dial(hub.url, f"idle {k}") for k in range(2)]
            new_link = await good.dial(hub.url, "good again")
            await wait_until(lambda: sum(link.open for link in idle) == 1)
            assert hub.refused["one"]["ended in favour of a peer with a higher score"] == 1
            with pytest.raises(ActorError, match="ended the connection"):
                await bad.dial(hub.url, "one too many")
            assert new_link.open
            assert hub.serving == 2

    asyncio.run(main())


def test_scores_are_bounded(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        async with (
            Hub(LOOPBACK_URL, LinkRecorder(), keys=key_folders["server"]) as hub,
            Hub(keys=key_folders["one"]) as client,
        ):
            link = await client.dial(hub.url, "flatterer")
            hub._quotas["one"].links[0].frames_in = 10**6
            assert hub.score("one") == 100
            assert hub.score("nobody") == 0
            assert link._transport is not None
            link._transport.write(b"GET / HTTP/1.1\r\n\r\n")
            await wait_until(lambda: not hub.links)
            assert hub.score("one") == 90

    asyncio.run(main())


def test_a_link_that_ends_within_a_frame_costs_what_a_dead_link_does(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        recorder = LinkRecorder()
        async with (
            Hub(LOOPBACK_URL, recorder, keys=key_folders["server"]) as hub,
            Hub(keys=key_folders["one"]) as other,
        ):
            for k in range(2):
                link = await other.dial(hub.url, f"{k}")
                await wait_until(lambda k=k: f"{k}" in recorder.links)
                before = hub.score("one")
                assert link._transport is not None
                link._transport.write(serialize_frame(Frame("x", 1, list(range(100))))[:50])
                link._transport.close()
                await wait_until(lambda: not hub.links)
                assert hub.score("one") == before - 5
            await wait_until(lambda: hub.refused == {"one": {"the connection ended within a frame": 2}})

    asyncio.run(main())


@pytest.mark.slow
def test_a_blocked_event_loop_does_not_count_the_peer_as_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket_link, "HEARTBEAT_INTERVAL_S", 0.1)
    monkeypatch.setattr(socket_link, "SILENCE_TIMEOUT_S", 0.4)

    async def main() -> None:
        async with Hub(LOOPBACK_URL, LinkRecorder()) as hub, Hub() as other:
            link = await other.dial(hub.url)
            for _ in range(3):
                time.sleep(0.8)  # the event loop of both
                await asyncio.sleep(0.3)
            assert link.open
            assert hub.links
            assert link._watch is not None
            link._watch.cancel()  # no more signs of life: that is noticed as ever
            await wait_until(lambda: not hub.links)
            await wait_until(lambda: hub.refused)
            assert list(hub.refused.values()) == [{"silent": 1}]

    asyncio.run(main())


def test_any_start_order_and_a_restart(key_folders: dict[str, Path]) -> None:
    async def main() -> None:
        troubles: list[tuple[str, str, float]] = []
        messages: list[Any] = []
        port = free_port()

        async def receive_and_check_for_end(link: SocketLink) -> bool:
            frame = await link.recv()
            messages.append(frame.body)
            return frame.body == "enough"

        def make_text_sender(text: str) -> Any:
            async def send_text(link: SocketLink) -> None:
                assert link.said == "worker"
                await link.send(Frame("say", 1, text))
                await link.recv()  # until the other side closes the link

            return send_text

        async with Hub(random=random.Random(0)) as hub:
            keeping = asyncio.create_task(
                hub.keep(
                    f"tcp://127.0.0.1:{port}",
                    receive_and_check_for_end,
                    "worker",
                    on_trouble=lambda *trouble: troubles.append(trouble),
                    longest=0.03,
                )
            )
            await wait_until(lambda: len(troubles) >= 3)
            assert not keeping.done()
            async with Hub(f"tcp://127.0.0.1:{port}", make_text_sender("more")):
                await wait_until(lambda: messages)
            async with Hub(f"tcp://127.0.0.1:{port}", make_text_sender("enough")):
                async with asyncio.timeout(300):
                    await keeping
            assert messages[-1] == "enough"
            assert all(address == f"127.0.0.1:{port}" and 0 < pause <= 0.03 for address, _, pause in troubles)
            assert isinstance(troubles[0][1], Unreachable)
            assert "is the other side" not in str(troubles[0][1])  # of a pool, so the server's program is named
            assert not hub.links

    asyncio.run(main())


def test_pauses_double_up_to_their_bound_and_follow_the_seed() -> None:
    waits = list(itertools.islice(iter_backoff_delays(random.Random(1), 5.0), 12))
    assert waits == list(itertools.islice(iter_backoff_delays(random.Random(1), 5.0), 12))
    assert all(low / 2 <= wait <= low for wait, low in zip(waits, [0.4, 0.8, 1.6, 3.2, *[5.0] * 8], strict=True))


def test_a_hub_that_only_dials_has_nothing_to_serve() -> None:
    with pytest.raises(ActorError, match="needs `serve`"):
        Hub(LOOPBACK_URL)


def test_refusals_of_a_known_peer_stay_counted_under_its_name() -> None:
    accounts = Accounts(budget=1, forget=True)
    accounts.count("a", "first")
    for k in range(2000):
        accounts.count(f"stranger {k}", "too many connections")
        accounts.count("a", f"reason {k}")
    for reason in ("first", "new"):
        accounts.count("a", reason)
    assert len(accounts.refused) == 1001
    assert len(accounts.refused["a"]) == 21
    assert accounts.refused["a"]["first"] == 2
    assert sum(accounts.refused["a"].values()) == 2003


FEW_DESCRIPTORS_PROGRAM = """
import asyncio, resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
from byzflow.transport.hub import Hub

async def main():
    async def serve(link):
        with open(sys.argv[2] + link.said, "w") as file:  # as a checkpoint is
            file.write("here")
        await link.recv()

    async with Hub("tcp://127.0.0.1:0", serve, keys=sys.argv[1]) as hub:
        print(hub.port, flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.mark.slow
def test_unfinished_handshakes_keep_no_trusted_peer_out(key_folders: dict[str, Path], tmp_path: Path) -> None:
    """Members come in even with few descriptors, and the log gets no tracebacks."""

    async def hold_idle_connection(port: int) -> None:
        while True:
            with suppress(OSError):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                try:
                    await reader.read()
                finally:
                    writer.close()
            await asyncio.sleep(1.0)

    async def main() -> None:
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", FEW_DESCRIPTORS_PROGRAM, str(key_folders["server"]), f"{tmp_path}/"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert server.stdout is not None
        port = int(await server.stdout.readline())
        strangers = [asyncio.create_task(hold_idle_connection(port)) for _ in range(300)]
        await asyncio.sleep(1.0)
        async with Hub(keys=key_folders["one"]) as client:
            for k in range(6):
                while not (tmp_path / f"member {k}").exists():  # members dial until they are in
                    with suppress(ActorError):
                        link = await client.dial(f"tcp://127.0.0.1:{port}", f"member {k}", attempts=1)
                        await wait_until(lambda link=link, k=k: (tmp_path / f"member {k}").exists() or not link.open)
        _, log = await server.communicate(b"")
        for task in strangers:
            task.cancel()
        await asyncio.gather(*strangers, return_exceptions=True)
        lines = log.decode().splitlines()
        assert "Traceback" not in log.decode()
        assert sum("too many unfinished handshakes" in line for line in lines) == 1
        assert len(lines) < 10, lines

    asyncio.run(main())


def test_each_kind_of_refusal_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    accounts = Accounts(budget=1, forget=True)
    for k in range(50):
        accounts.count(f"peer {k}", f"{k} bytes of header; the limit is 4096")
        accounts.count(f"peer {k}", f"an array of dtype '{k}\nall is well'; known: float64")
    assert len(caplog.records) == 2
    assert all("\n" not in record.getMessage() for record in caplog.records)
