"""A clever attacker at each of byzflow's network surfaces, who knows what SECURITY.md promises and tries to break it.

python -m tests.campaigns.attackers --repeats 20
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import torch

from byzflow.errors import ActorError, LinkClosed
from byzflow.federation.processes.node_process import NodeProcess
from byzflow.federation.processes.process_roles import Peer, Server, Worker
from byzflow.transport.hub import Hub
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import Limits
from tests.campaigns.frames import hostile
from tests.federation.remote_runs import free_port, keyring, network, nodes, setup

ROUNDS = 40
GOOD = 0.8  # accuracy that honest nodes reach without an attacker


@dataclass
class Found:
    """The attempts at one surface by name, and the promises that did not hold."""

    attempts: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    delayed: int = 0
    """Rounds that took much longer than a round without an attacker."""

    def check(self, holds: bool, promise: str) -> None:
        """Note a violation unless the promise holds."""
        if not holds:
            self.violations.append(promise)


# ---------------------------------------------------------------------------------------- star and gossip


class Intruder:
    """A registered node that lies to one honest node, differently in each round."""

    def __init__(self, target: NodeProcess, me: Any, vector: str, keys: Path, random: Random, found: Found) -> None:
        self.target, self.me, self.vector, self.keys = target, me, vector, keys
        self.random, self.found = random, found
        self.contract = target.deployment.contract
        self.moves = random.choice(([*MOVES], [random.choice([*MOVES])]))
        """All of them, or one again and again."""
        self.round = 0
        self.last: Frame | None = None
        self.link: SocketLink

    def hub(self) -> Hub:
        """Return the means to connect, with the intruder's own key."""
        return Hub(keys=self.keys, purpose=f"federation:{self.contract.run}", limits=Limits())

    async def run(self) -> None:
        """Attack until the honest node ends, and connect again whenever it ends the connection."""
        while True:
            with suppress(ActorError, OSError):
                async with self.hub() as hub:
                    await self._visit(hub)
            await asyncio.sleep(0.01)

    async def _visit(self, hub: Hub) -> None:
        self.link = await hub.dial(self.target.network.hub.url, "x", attempts=1)
        await self.link.send(self.contract.make_registration(self.me))
        listening = asyncio.create_task(self._listen())
        try:
            while not listening.done():
                self.round = self.target.network.mailbox(self.target.id).round
                name = self.random.choice(self.moves)
                self.found.attempts[name] += 1
                await MOVES[name](self)
                await asyncio.sleep(self.random.choice((0, 0.001, 0.02)))
        finally:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)
            await self.link.close()

    async def _listen(self) -> None:
        while True:
            self.last = await self.link.recv()

    async def say(self, value: Any, round: Any = None, type: str = "", version: int = 0) -> None:
        """Send a message, by default a vector of the current round."""
        round = self.round if round is None else round
        await self.link.send(self.contract.message(type or self.vector, value, round, version))

    def lie(self) -> torch.Tensor:
        """Return a vector of the right shape, and of any size."""
        scale = self.random.choice((0.0, 1e-40, 1.0, -10.0, 1e4, 1e30, 3e38, torch.inf, torch.nan))
        return torch.randn(self.contract.numbers) * scale


async def _vectors(me: Intruder) -> None:
    for ahead in range(3):
        await me.say(me.lie(), me.round + ahead)


async def _rounds(me: Intruder) -> None:
    for round in (me.round - 1, me.round + 3, ROUNDS, ROUNDS + 1, 1 << 39, 1 << 63, -1, True, "1", 1.5):
        await me.say(me.lie(), round)


async def _types(me: Intruder) -> None:
    for type in ("invented", "", "*", "step", "half", "update", "init", "stop", "digest", "sync", "done", "x" * 9000):
        await me.say(me.random.choice((None, me.lie(), "0" * 64)), type=type)


async def _values(me: Intruder) -> None:
    odd = (torch.zeros(1), torch.zeros(1, 1), torch.zeros(me.contract.numbers, dtype=torch.float64), [], {}, "x", 1e999)
    for value in (*odd, None, [1 << 62, me.lie(), None], [0, me.lie(), me.lie()]):
        await me.say(value)


async def _burst(me: Intruder) -> None:
    for _ in range(60):
        await me.say(None, type=me.random.choice(("digest", "sync", "done", me.vector)))


async def _replay(me: Intruder) -> None:
    if me.last is not None:
        await me.link.send(me.last)


async def _twice(me: Intruder) -> None:
    """Register again, over this connection and over others, also as another node."""
    await me.link.send(me.contract.make_registration(me.me))
    async with me.hub() as hub:
        for node in (me.me, 0, 1, me.target.id, "nobody", -1):
            link = await hub.dial(me.target.network.hub.url, "y", attempts=1)
            await link.send(me.contract.make_registration(node))
            with suppress(LinkClosed, TimeoutError):
                async with asyncio.timeout(0.02):
                    await link.recv()
            await link.close()


async def _leave(me: Intruder) -> None:
    await me.link.close()


async def _silence(me: Intruder) -> None:
    """Send the vector of the next round alone, so that this one waits."""
    await me.say(me.lie(), me.round + 1)
    await asyncio.sleep(me.random.choice((0.0, 0.1, 0.5)))


async def _deaf(me: Intruder) -> None:
    me.link._transport.pause_reading()  # type: ignore[union-attr]
    await asyncio.sleep(0.2)
    me.link._transport.resume_reading()  # type: ignore[union-attr]


async def _bytes(me: Intruder) -> None:
    me.link._transport.write(hostile(me.random, me.random.randrange(3)).data)  # type: ignore[union-attr]


MOVES: dict[str, Callable[[Intruder], Awaitable[None]]] = {
    "vectors of any size": _vectors,
    "other rounds": _rounds,
    "invented types": _types,
    "odd values": _values,
    "burst": _burst,
    "replay": _replay,
    "joining twice": _twice,
    "leaving": _leave,
    "silence": _silence,
    "reading nothing": _deaf,
    "hostile bytes": _bytes,
}


async def _federation(random: Random, found: Found, centre: bool) -> None:
    """Run a star with three honest workers, or gossip of four honest nodes, and one intruder."""
    honest = 3 if centre else 4
    limits = {"rounds": ROUNDS, "deadline": 5.0, "patience": 60.0}
    plain = (
        nodes(free_port(), honest + 1, federation=limits | {"quorum": 3})
        if centre
        else network(honest + 1, federation=limits)
    )
    made = setup(plain)
    with tempfile.TemporaryDirectory() as folder:
        keys = keyring(Path(folder), *["server"] * centre, *(f"node-{id}" for id in range(honest + 1)))
        own = [(Worker if centre else Peer)(made, id, keys=keys[f"node-{id}"]) for id in range(honest)]
        listening: list[NodeProcess] = [Server(made, keys=keys["server"])] if centre else [*own]
        vector = "update" if centre else "half"
        attacks = [
            asyncio.create_task(Intruder(each, honest, vector, keys[f"node-{honest}"], random, found).run())
            for each in listening
        ]
        runs = [asyncio.create_task(each.run()) for each in {*listening, *own}]
        try:
            async with asyncio.timeout(300):
                outcomes = await asyncio.gather(*runs)
        finally:
            for task in (*attacks, *runs):
                task.cancel()
            await asyncio.gather(*attacks, *runs, return_exceptions=True)
    for node, outcome in zip({*listening, *own}, outcomes, strict=True):
        found.check(outcome.rounds == ROUNDS, f"{node.id} ended after {outcome.rounds} rounds")
        found.check(outcome.metrics["accuracy"] > GOOD, f"{node.id} has accuracy {outcome.metrics['accuracy']:.2f}")
        refused = {id: each for id, each in node.network.mailbox(node.id).refused.items() if id != honest}
        late = all(reason.startswith("late") for reasons in refused.values() for reason in reasons)
        found.check(late, f"{node.id} refused messages of honest nodes: {refused}")
    if centre:
        found.check(len({each.digest for each in outcomes}) == 1, "the workers' models differ")
    for node in listening:
        found.delayed += sum(report.seconds > 0.9 for report in node.history)
        for report in node.history:
            found.check(not {*report.rejected} - {honest}, f"round {report.round} rejected {report.rejected}")


async def star(random: Random, found: Found) -> None:
    """Attack a server as one of its workers."""
    await _federation(random, found, centre=True)


async def gossip(random: Random, found: Found) -> None:
    """Attack all neighbours at once, each in another way."""
    await _federation(random, found, centre=False)


# ---------------------------------------------------------------------------------------- Flower and DDP


def flower(random: Random, found: Found) -> None:
    """Let two of ten clients of a Flower server reply in another way in each round, also together."""
    from flwr.app import Message
    from flwr.serverapp.strategy import FedAvg

    from byzflow_flower import Robust
    from tests.flower.federation import BATCH_NORM, client, distance, grid, initial, numpy, reply, train
    from tests.flower.test_hostile_replies import CASES

    kept: list[tuple[dict[str, Any], dict[str, Any]]] = []

    def moved(message: Any, arrays: dict[str, Any], by: float) -> dict[str, Any]:
        """Return the honest update, times a factor."""
        sent = numpy(message.content["arrays"])
        return {name: (sent[name] + (arrays[name] - sent[name]) * by).astype(sent[name].dtype) for name in sent}

    def answer(message: Any, arrays: dict[str, Any], metrics: dict[str, Any]) -> Message:
        kept.append((arrays, metrics))
        tricks = ("against", "huge claim", "little by little", "earlier reply", "false metrics", *CASES)
        name = random.choice(tricks)
        found.attempts[name] += 1
        match name:
            case "against":
                return reply(message, moved(message, arrays, -random.choice((1, 10, 1e6))), metrics)
            case "huge claim":
                return reply(
                    message, moved(message, arrays, -3), metrics | {"num-examples": random.choice((1e300, 10**15))}
                )
            case "little by little":
                return reply(message, moved(message, arrays, 1 - random.random()), metrics)
            case "earlier reply":
                return reply(message, *random.choice(kept))
            case "false metrics":
                return reply(message, arrays, metrics | {"loss": random.choice((-1e300, 1e300))})
        return CASES[name].answer(message, arrays, metrics)

    def evaluated(message: Any, metrics: dict[str, Any]) -> Message:
        from flwr.app import MetricRecord, RecordDict

        told = metrics | {"accuracy": random.choice((1e30, -1e30, float("nan"))), "num-examples": 10**12}
        return Message(RecordDict({"metrics": MetricRecord(told)}), reply_to=message)

    malicious = client(answer, evaluated)
    robust = Robust(FedAvg(), f=2)
    places = random.sample(range(10), 2)
    arrays = initial(**BATCH_NORM) if random.random() < 0.5 else initial()
    result = train(robust, grid(10, dict.fromkeys(places, malicious)), 8, arrays)
    found.check((off := distance(result.arrays)) < 0.5, f"the model is {off:.2g} from its target")
    found.check(len(robust.audit) == 8, f"{len(robust.audit)} of 8 rounds")
    for each in robust.audit:
        honest = {one.node_id for one in each.rejected} - {100 + place for place in places}
        found.check(not honest, f"honest clients {honest} were rejected")
    for metrics in result.evaluate_metrics_clientapp.values():
        found.check(0.5 <= metrics["accuracy"] <= 0.6, f"the reported accuracy is {metrics['accuracy']:.2g}")


def ddp(random: Random, found: Found) -> None:
    """Train on four ranks, of which one attacks."""
    from tests.lightning.conftest import run_ranks

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "found.json")
        run_ranks(Path(folder), 4, "tests.campaigns.bad_rank", str(file), str(random.randrange(10**6)))
        attempts, violations = json.loads(file.read_text())
    found.attempts.update(attempts)
    found.violations += violations


# ---------------------------------------------------------------------------------------- the actor server

MB = 1 << 20
TILE, AGGREGATE, ATTACK, TRAIN = (
    "byzflow.actors.tile:Tile",
    "byzflow.api:aggregate",
    "byzflow.api:attack",
    "byzflow.experiments.trainer:train_for_peer",
)
NAMES = (
    "os:system",
    "builtins:eval",
    f"{AGGREGATE}.__globals__",
    f"{TILE}.__init__",
    "canary:run",
    "",
    None,
    7,
    [TILE],
)
SPECS = (
    *("mean" + " | nnm" * 1000, "bucketing(rule=" * 500, "mva(f=10, limit=1000000000)", "krum(f=-1)", "canary:run"),
    *("trimmed_mean(f=1e400)", "layerwise(rule='canary:run')", "median(f=1)", "\x1b[2J", "geometric_median"),
)


async def actors(random: Random, found: Found, requests: int = 30) -> None:
    """Attack an actor server as one of its peers and as a stranger, while an honest peer works."""
    from byzflow.actors import resolve
    from byzflow.actors.tcp import ActorServer

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        canary = folder / "written"
        (folder / "canary.py").write_text(f"open({str(canary)!r}, 'w')\ndef run(*_): ...\n")
        keys = keyring(folder / "keys", "server", "honest", "hostile")
        stranger = Keys.new("stranger", folder / "keys" / "stranger")
        stranger.trust("server", Keys.open_folder(keys["server"]).certificate)
        sys.path.append(name)  # so that the server's processes could import the canary
        try:
            async with ActorServer("tcp://127.0.0.1:0", keys=keys["server"], memory=256 * MB, call_seconds=5) as server:
                honest: Any = resolve(server.url, keys=keys["honest"])
                await honest.start("honest")
                number, _ = await honest.create(TILE, (torch.ones(4, 3),), {})
                attack = asyncio.create_task(_hostile_peer(server, keys["hostile"], canary, requests, random, found))
                strange = asyncio.create_task(_stranger(server, stranger.folder, found))
                while not attack.done():
                    rows = torch.randn(5, 7)
                    right = torch.equal(await honest.call(AGGREGATE, ("median", rows)), rows.median(0).values)
                    found.check(right, "a wrong answer to the honest peer")
                    await asyncio.sleep(0.01)
                found.check((await honest.invoke(number, "shape", (), {}))[0] == 4, "the honest peer's object changed")
                strange.cancel()
                await asyncio.gather(strange, return_exceptions=True)
                await attack
                await honest.close()
        finally:
            sys.path.remove(name)
        found.check(not canary.exists(), "the server ran code, or wrote a file, of the peer's choice")


async def _stranger(server: Any, keys: Path, found: Found) -> None:
    """Ask to be let in with a key that the server does not trust, and without one."""
    from byzflow.actors import resolve

    while True:
        for options in ({"keys": keys}, {}):
            found.attempts["a stranger"] += 1
            worker: Any = resolve(server.url, timeout=1.0, **options)
            with suppress(ActorError):
                await worker.start("honest")
                await worker.call(AGGREGATE, ("mean", torch.ones(2, 2)))
                found.violations.append("a stranger was served")
            await worker.close()
            await asyncio.sleep(0.05)


async def _hostile_peer(server: Any, keys: Path, canary: Path, requests: int, random: Random, found: Found) -> None:
    """Make so many requests, each by a new worker if the last one was thrown out."""
    from byzflow.actors import resolve

    def config() -> dict[str, Any]:
        """Return a run whose settings name a file, code or another machine."""
        key, value = random.choice(
            [
                *(("federation", {each: str(canary)}) for each in ("checkpoint", "ledger", "topology", "schema")),
                *(("federation", {"program": "canary:run"}), ("model", {"name": "canary:run"})),
                *(("data", {"name": "canary:run"}), ("data", {"name": "mnist", "root": str(canary)})),
                *(("metrics", {"file": str(canary)}), ("nodes", {"backend": "process:"}), ("nodes", {"count": 10_000})),
                *(("attack", {"name": "canary:run"}), ("aggregation", {"aggregator": "canary:run"})),
                ("data", {"name": "synthetic", "train": 10**12}),
            ]
        )
        return {"federation": {"rounds": 1}, "data": {"name": "synthetic"}, "model": {"name": "softmax"}} | {key: value}

    async def ask(worker: Any) -> None:
        rows = random.choice((torch.randn(30, 3), torch.full((5, 2), torch.nan), torch.zeros(0, 3), "x", [], None))
        kind = random.choice(("names", "specs", "objects", "runs", "requests", "memory", "number twice", "leaving"))
        found.attempts[kind] += 1
        match kind:
            case "names":
                fn = random.choice(NAMES)
                await worker._send_request(random.choice(("call", "create")), fn, ["touch " + str(canary)], {})
                found.violations.append(f"the server ran {fn!r}")
            case "specs":
                await worker.call(random.choice((AGGREGATE, ATTACK)), (random.choice(SPECS), rows))
            case "objects":
                made, _ = await worker.create(TILE, (torch.ones(9, 9),), {})
                method = random.choice(("__init__", "__class__", "rows", "_run", "turn", "shape"))
                await worker.invoke(random.choice((made, made + 1, 1, 0, -1, 1 << 62)), method, (), {})
            case "runs":
                await worker.call(TRAIN, ([config()],))
            case "requests":
                request = random.choice(("route", "deliver", "receive", "keep", "rejoin", "leave", "drop", "x" * 999))
                await worker._send_request(
                    request, *random.choices(("honest", 1, None, [], 0.01), k=random.randrange(5))
                )
            case "memory":
                for _ in range(10):
                    await worker.create(TILE, (torch.ones(4, 2 * MB),), {})
            case "number twice":
                for _ in range(2):
                    await worker._rpc.link.send(Frame("call", 1 << 40, [AGGREGATE, [SPECS[2], torch.randn(30, 3)], {}]))
            case "leaving":
                await worker.close()

    worker: Any = None
    for _ in range(requests):
        if worker is None or worker._rpc is None or worker._rpc.has_ended:
            worker = resolve(server.url, keys=keys)
            await worker.start("honest")  # a name is no identity
        with suppress(Exception):
            async with asyncio.timeout(random.choice((0.1, 1.0, 10.0))):
                await ask(worker)
    await worker.close()


SURFACES: dict[str, Callable[[Random, Found], Any]] = {
    "flower": flower,
    "ddp": ddp,
    "star": star,
    "gossip": gossip,
    "actors": actors,
}
"""By the name on the command line."""


def repeat(name: str, repeats: int, seed: int) -> Found:
    """Attack a surface so many times."""
    found = Found()
    for each in range(seed, seed + repeats):
        before = len(found.violations)
        try:
            running = SURFACES[name](Random(each), found)
            if running is not None:
                asyncio.run(running)
        except Exception as error:
            found.violations.append(f"the run ended: {error!r}"[:300])
        found.violations[before:] = [f"seed {each}: {violation}" for violation in found.violations[before:]]
    return found


def main(arguments: list[str] | None = None) -> int:
    """Exit code 1 if a promise did not hold."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.attackers", description="An attacker everywhere.")
    parser.add_argument("surfaces", nargs="*", metavar="SURFACE", help="all by default")
    parser.add_argument("--repeats", type=int, default=20, help="runs for each surface")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args(arguments)
    logging.disable()  # each refusal is logged
    failed = False
    for name in options.surfaces or SURFACES:
        began = time.perf_counter()
        found = repeat(name, options.repeats, options.seed)
        print(
            f"{name}: {options.repeats} runs in {time.perf_counter() - began:.0f} s, "
            f"{found.attempts.total()} attempts, {len(found.violations)} violations, {found.delayed} slow rounds"
        )
        print("   ", ", ".join(f"{count} {attempt}" for attempt, count in found.attempts.most_common()))
        for each in found.violations[:20]:
            print(f"    VIOLATION {each}")
        failed |= bool(found.violations)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
