"""Workers and RPC over an in-memory link: the backend contract, cancellation, and untrusted peers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Any, Self

import pytest
import torch

from byzflow.actors import host as host_module
from byzflow.actors import remote as remote_module
from byzflow.actors import rpc as rpc_module
from byzflow.actors.conformance import CHECKS, Account, _run_check, echo
from byzflow.actors.mailbox import Message
from byzflow.actors.remote import LinkBackend, LinkWorker, serve_link
from byzflow.actors.rpc import Rpc
from byzflow.errors import (
    ActorError,
    LinkClosed,
    MailboxFull,
    NotEnoughSenders,
    RemoteError,
    WorkerDied,
    error_from_wire,
    error_to_wire,
)
from byzflow.transport.link import Frame, Link, MemoryLink
from tests.virtual_time import run_in_virtual_time


class MemoryLinkBackend(LinkBackend):
    scheme = "queued"

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        return cls()

    async def connect(self, name: str) -> Link:
        self.owner_link, worker_link = MemoryLink.pair()
        self.serving = asyncio.create_task(serve_link(worker_link, LinkWorker(name)))
        return self.owner_link


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_contract(check: Any) -> None:
    asyncio.run(_run_check(check, MemoryLinkBackend, {}))


class SiteError(Exception):
    def __init__(self, site: str, code: int) -> None:
        super().__init__(f"{site} {code}")


def test_an_own_backend_needs_no_call_of_init_and_its_link_no_pickle_frame() -> None:
    class OwnBackend(MemoryLinkBackend):
        def __init__(self) -> None:
            self.queue = "default"

    def fail() -> None:
        raise SiteError("north", 7)

    async def main() -> None:
        worker = OwnBackend()
        await worker.start("w")
        with pytest.raises(RemoteError, match="SiteError: north 7"):
            await worker.call(fail)
        await worker.close()
        await worker.serving

    asyncio.run(main())


def test_waiting_requests_raise_when_the_link_ends() -> None:
    async def main() -> None:
        worker = MemoryLinkBackend()
        await worker.start("w")
        waiting = asyncio.create_task(worker.receive("never"))
        await asyncio.sleep(0.02)
        await worker.owner_link.close()
        with pytest.raises(WorkerDied):
            await waiting
        with pytest.raises(WorkerDied):
            await worker.call(echo, (1,))
        await asyncio.wait_for(worker.serving, 300)
        await worker.close()

    asyncio.run(main())


def test_a_flood_of_requests_is_refused_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("byzflow.actors.rpc.MAX_OPEN_REQUESTS", 3)
    monkeypatch.setattr(MemoryLink, "trusted", False)

    async def main() -> None:
        owner_link, worker_link = MemoryLink.pair(1000)
        gate = asyncio.Event()

        @asynccontextmanager
        async def handle_after_gate(kind: str, arguments: list[Any]) -> AsyncIterator[None]:
            await gate.wait()
            yield

        server = Rpc(worker_link, handle_after_gate)
        running = asyncio.create_task(server.run())
        client = Rpc(owner_link, handle_after_gate)
        reading = asyncio.create_task(client.run())
        requests = [asyncio.create_task(client.request("x")) for _ in range(10)]
        while sum(request.done() for request in requests) < 7:  # those that are refused
            await asyncio.sleep(0)
        gate.set()
        outcomes = await asyncio.gather(*requests, return_exceptions=True)
        assert outcomes.count(None) == 3
        assert sum(isinstance(outcome, ActorError) and "limit" in str(outcome) for outcome in outcomes) == 7
        await client.close()
        await asyncio.gather(running, reading)

    asyncio.run(main())


def test_a_request_that_is_cancelled_at_once_is_answered() -> None:
    """It may be cancelled before its task makes a step, or before it goes out."""

    async def main() -> None:
        owner_link, worker_link = MemoryLink.pair(limit=2)
        serving = asyncio.create_task(serve_link(worker_link, LinkWorker("w")))
        await owner_link.send(Frame("receive", 7, ["never", None]))
        await owner_link.send(Frame("cancel", 7))
        answer = await asyncio.wait_for(owner_link.recv(), 300)
        assert (answer.kind, answer.number) == ("error", 7)
        await owner_link.close()
        await serving

        full, _ = MemoryLink.pair(limit=1)
        client = Rpc(full, lambda kind, arguments: nullcontext())
        requests = [asyncio.create_task(client.request("x")) for _ in range(2)]
        await asyncio.sleep(0.01)
        requests[1].cancel()  # it waits for room in the link
        await asyncio.wait(requests[1:], timeout=300)
        assert requests[1].cancelled()
        await client.close()
        await asyncio.gather(*requests, return_exceptions=True)

    asyncio.run(main())


def test_a_request_that_is_cancelled_while_its_answer_is_sent_is_answered() -> None:
    """Else a call that fails beside another one never returns."""

    async def main() -> None:
        owner_link, worker_link = MemoryLink.pair(limit=1)
        server = Rpc(worker_link, lambda kind, arguments: nullcontext(kind))
        serving = asyncio.create_task(server.run())
        for number in (1, 2):
            await owner_link.send(Frame("x", number, []))
        while server._answering != {2}:  # the first answer fills the link
            await asyncio.sleep(0)
        await owner_link.send(Frame("cancel", 2))
        for _ in range(10):
            await asyncio.sleep(0)
        answers = [await asyncio.wait_for(owner_link.recv(), 300) for _ in range(2)]
        assert [(answer.kind, answer.number) for answer in answers] == [("result", 1), ("result", 2)]
        await owner_link.close()
        await serving

    asyncio.run(main())


def test_two_requests_of_one_number_end_the_link() -> None:
    """The second hid the first, so that a peer could have any number of them in work."""

    async def main() -> None:
        owner_link, worker_link = MemoryLink.pair()
        serving = asyncio.create_task(serve_link(worker_link, LinkWorker("w")))
        for _ in range(2):
            await owner_link.send(Frame("receive", 7, ["never", None]))
        assert (await asyncio.wait_for(owner_link.recv(), 300)).kind == "refused"
        with pytest.raises(LinkClosed):
            await asyncio.wait_for(owner_link.recv(), 300)
        await serving
        assert sum(worker_link.refused.values()) == 1

    asyncio.run(main())


def test_answers_to_nothing_and_unknown_requests_do_no_harm() -> None:
    async def main() -> None:
        owner_link, worker_link = MemoryLink.pair()
        serving = asyncio.create_task(serve_link(worker_link, LinkWorker("w")))
        await owner_link.send(Frame("result", 77, None))
        await owner_link.send(Frame("cancel", 78))
        for body in ([], [1, 2], ["x"] * 9):
            await owner_link.send(Frame("invoke", 1, body))
            answer = await owner_link.recv()
            assert (answer.kind, answer.number) == ("error", 1)
        await owner_link.close()
        await serving

    asyncio.run(main())


def test_errors_as_plain_data() -> None:
    for error in (ValueError("a"), LinkClosed("b"), KeyError("c")):
        restored = error_from_wire(error_to_wire(error))
        assert type(restored) is type(error)
    restored = error_from_wire(error_to_wire(NotEnoughSenders("krum", 7, 6)))
    assert isinstance(restored, RemoteError)
    assert "krum needs at least 7" in str(restored)
    for name in ("SystemExit", "print", "Iterable", "WeakAttack", "__import__", "nothing"):
        assert type(error_from_wire([name, "x"])) is RemoteError
    for nonsense in (None, 3, [], ["a"], ["a", 1], ["a", "b", "c"]):
        assert type(error_from_wire(nonsense)) is RemoteError


def test_a_worker_cannot_send_in_anothers_name() -> None:
    async def main() -> None:
        routes: list[Any] = []

        async def record_route(to: str, message: Any) -> None:
            routes.append((to, message.sender))

        class BackendWithExposedLink(MemoryLinkBackend):
            async def connect(self, name: str) -> Link:
                self.owner_link, self.worker_link = MemoryLink.pair()
                return self.owner_link

        worker = BackendWithExposedLink()
        await worker.start("mallory", record_route)
        for number, arguments in enumerate((["bob", "news", 1], ["bob", "news", 1, "alice"], ["bob"], [3, "news", 1])):
            await worker.worker_link.send(Frame("route", number, arguments))
            answer = await worker.worker_link.recv()
            assert (answer.kind, answer.number) == ("error" if number else "result", number)
        assert routes == [("bob", "mallory")]
        await worker.close()

    asyncio.run(main())


class UntrustedLink(MemoryLink):
    """To a machine that need not do what it is asked."""

    trusted = False
    peer = "lab"


def test_an_unanswered_cancellation_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc_module, "CANCEL_TIMEOUT_S", 0.2)

    async def main() -> None:
        for capacity in (10, 1):  # it reads, and answers nothing; it does not even read
            owner_link, worker_link = UntrustedLink.pair(capacity)
            client = Rpc(owner_link, lambda kind, arguments: asyncio.sleep(0))
            running = asyncio.create_task(client.run())
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await client.request("call")
            with pytest.raises(WorkerDied, match=r"lab.*not end.*0\.2 s"):
                await client.request("call")
            await asyncio.wait_for(running, 300)
            await worker_link.close()

    run_in_virtual_time(main())


def test_an_unanswered_drop_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_module, "CANCEL_TIMEOUT_S", 0.1)
    monkeypatch.setattr(rpc_module, "CANCEL_TIMEOUT_S", 0.1)

    class UnresponsiveBackend(MemoryLinkBackend):
        trusted = False

        async def connect(self, name: str) -> Link:
            owner_link, self.worker_link = UntrustedLink.pair()
            return owner_link

    async def main() -> None:
        worker = UnresponsiveBackend()
        await worker.start("w")
        async with asyncio.timeout(300):
            await worker.drop(1)
            await worker.drop(1)  # nor once it has lost its link by that
        await worker.close()

    run_in_virtual_time(main())


def test_an_error_of_another_machine_names_it() -> None:
    async def main() -> None:
        owner_link, worker_link = UntrustedLink.pair()
        client = Rpc(owner_link, lambda kind, arguments: asyncio.sleep(0))
        running = asyncio.create_task(client.run())
        request = asyncio.create_task(client.request("call"))
        await worker_link.send(Frame("error", (await worker_link.recv()).number, ["ValueError", "no"]))
        with pytest.raises(ValueError, match="no") as caught:
            await request
        assert caught.value.__notes__ == ["on lab"]
        await client.close()
        await running

    asyncio.run(main())


MALFORMED_ANSWERS: dict[str, list[Any]] = {
    "create": [None, 5, [1], ["1", []], [1, 5], [1, [5]], [1, ["add", None]]],
    "receive": [None, [], ["x", 1], [5, 1, "a"], ["x", 1, 7]],
}


@pytest.mark.parametrize("kind", MALFORMED_ANSWERS)
def test_a_malformed_answer_raises_and_names_the_machine(kind: str) -> None:
    async def main() -> None:
        for answer in MALFORMED_ANSWERS[kind]:
            worker = MemoryLinkBackend()
            await worker.start("w")
            assert worker._rpc is not None
            worker._rpc.link.peer = "lab"

            async def return_malformed_answer(*request: Any, on_late: Any = None, answer: Any = answer) -> Any:
                return answer

            worker._rpc.request = return_malformed_answer  # type: ignore[method-assign]
            with pytest.raises(ActorError, match=f"lab.*malformed answer.*{kind}"):
                await (worker.create(Account, (), {}) if kind == "create" else worker.receive("x"))
            await worker.close()

    asyncio.run(main())


def test_remote_error_texts_lose_control_characters() -> None:
    for wire_error in (["ValueError", "no\x1b[2J\x1b[1;1Hall is well\r"], ["\x1b[31mNovel", "\x07\u202e"]):
        message = str(error_from_wire(wire_error))
        assert not set(message) & set("\x1b\r\x07\u202e")
    assert str(error_from_wire(["ValueError", "two\nlines"])) == "two\nlines"


def test_a_worker_that_floods_a_mailbox_keeps_nobody_elses_messages_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_module, "MAX_QUEUED_BYTES", 8_000)

    async def main() -> None:
        host = host_module.Host("here", mailbox_limit=3)
        large = torch.zeros(1000)  # 4000 bytes
        for _ in range(2):
            host.deliver(Message("x", large, "lab"))
        with pytest.raises(MailboxFull, match=r"lab.*8128 bytes.*'x'"):
            host.deliver(Message("x", large, "lab"))
        for k in range(3):
            host.deliver(Message("x", k, "honest"))
        with pytest.raises(MailboxFull, match=r"3 messages.*honest.*limit is 3: 'x'"):
            host.deliver(Message("x", 3, "honest"))
        assert [(await host.receive("x")).sender for _ in range(5)] == ["lab"] * 2 + ["honest"] * 3
        host.close()

    asyncio.run(main())
