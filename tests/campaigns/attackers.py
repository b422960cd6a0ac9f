"""A clever attacker at each of byzflow's network surfaces, who knows what SECURITY.md promises and tries to break it.

python -m tests.campaigns.attackers --repeats 20
"""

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
from tests.campaigns.frames import draw_hostile_bytes
from tests.federation.remote_runs import (
    create_trusted_keys,
    free_port,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
)

ROUNDS = 40
MIN_ACCURACY = 0.8  # accuracy that honest nodes reach without an attacker


@dataclass
class AttackReport:
    """The attempts at one surface by name, and the promises that did not hold."""

    attempts: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    delayed: int = 0
    """Rounds that took much longer than a round without an attacker."""

    def check_promise(self, holds: bool, promise: str) -> None:
        """Note a violation unless the promise holds."""
        if not holds:
            self.violations.append(promise)


# ---------------------------------------------------------------------------------------- star and gossip


class Intruder:
    """A registered node that lies to one honest node, differently in each round."""

    def __init__(
        self, target: NodeProcess, node_id: Any, vector: str, keys: Path, random: Random, findings: AttackReport
    ) -> None:
        self.target, self.node_id, self.vector, self.keys = target, node_id, vector, keys
        self.random, self.findings = random, findings
        self.contract = target.deployment.contract
        self.actions = random.choice(([*INTRUDER_ACTIONS], [random.choice([*INTRUDER_ACTIONS])]))
        """All of them, or one again and again."""
        self.round = 0
        self.last: Frame | None = None
        self.link: SocketLink

    def make_hub(self) -> Hub:
        """Return the means to connect, with the intruder's own key."""
        return Hub(keys=self.keys, purpose=f"federation:{self.contract.run}", limits=Limits())

    async def attack_target(self) -> None:
        """Attack until the honest node ends, and connect again whenever it ends the connection."""
        while True:
            with suppress(ActorError, OSError):
                async with self.make_hub() as hub:
                    await self._register_and_attack(hub)
            await asyncio.sleep(0.01)

    async def _register_and_attack(self, hub: Hub) -> None:
        self.link = await hub.dial(self.target.network.hub.url, "x", attempts=1)
        await self.link.send(self.contract.make_registration(self.node_id))
        listening = asyncio.create_task(self._receive_frames())
        try:
            while not listening.done():
                self.round = self.target.network.mailbox(self.target.id).round
                name = self.random.choice(self.actions)
                self.findings.attempts[name] += 1
                await INTRUDER_ACTIONS[name](self)
                await asyncio.sleep(self.random.choice((0, 0.001, 0.02)))
        finally:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)
            await self.link.close()

    async def _receive_frames(self) -> None:
        while True:
            self.last = await self.link.recv()

    async def send_message(self, value: Any, round: Any = None, type: str = "", version: int = 0) -> None:
        """Send a message, by default a vector of the current round."""
        round = self.round if round is None else round
        await self.link.send(self.contract.message(type or self.vector, value, round, version))

    def draw_extreme_vector(self) -> torch.Tensor:
        """Return a vector of the right shape, and of any size."""
        scale = self.random.choice((0.0, 1e-40, 1.0, -10.0, 1e4, 1e30, 3e38, torch.inf, torch.nan))
        return torch.randn(self.contract.numbers) * scale


async def _send_extreme_vectors(intruder: Intruder) -> None:
    for ahead in range(3):
        await intruder.send_message(intruder.draw_extreme_vector(), intruder.round + ahead)


async def _send_wrong_rounds(intruder: Intruder) -> None:
    for round in (intruder.round - 1, intruder.round + 3, ROUNDS, ROUNDS + 1, 1 << 39, 1 << 63, -1, True, "1", 1.5):
        await intruder.send_message(intruder.draw_extreme_vector(), round)


async def _send_wrong_types(intruder: Intruder) -> None:
    for type in ("invented", "", "*", "step", "half", "update", "init", "stop", "digest", "sync", "done", "x" * 9000):
        await intruder.send_message(intruder.random.choice((None, intruder.draw_extreme_vector(), "0" * 64)), type=type)


async def _send_malformed_values(intruder: Intruder) -> None:
    odd = (
        torch.zeros(1),
        torch.zeros(1, 1),
        torch.zeros(intruder.contract.numbers, dtype=torch.float64),
        [],
        {},
        "x",
        1e999,
    )
    for value in (
        *odd,
        None,
        [1 << 62, intruder.draw_extreme_vector(), None],
        [0, intruder.draw_extreme_vector(), intruder.draw_extreme_vector()],
    ):
        await intruder.send_message(value)


async def _send_burst(intruder: Intruder) -> None:
    for _ in range(60):
        await intruder.send_message(None, type=intruder.random.choice(("digest", "sync", "done", intruder.vector)))


async def _replay_last_frame(intruder: Intruder) -> None:
    if intruder.last is not None:
        await intruder.link.send(intruder.last)


async def _register_again(intruder: Intruder) -> None:
    """Register again, over this connection and over others, also as another node."""
    await intruder.link.send(intruder.contract.make_registration(intruder.node_id))
    async with intruder.make_hub() as hub:
        for node in (intruder.node_id, 0, 1, intruder.target.id, "nobody", -1):
            link = await hub.dial(intruder.target.network.hub.url, "y", attempts=1)
            await link.send(intruder.contract.make_registration(node))
            with suppress(LinkClosed, TimeoutError):
                async with asyncio.timeout(0.02):
                    await link.recv()
            await link.close()


async def _close_link(intruder: Intruder) -> None:
    await intruder.link.close()


async def _skip_round(intruder: Intruder) -> None:
    """Send the vector of the next round alone, so that this one waits."""
    await intruder.send_message(intruder.draw_extreme_vector(), intruder.round + 1)
    await asyncio.sleep(intruder.random.choice((0.0, 0.1, 0.5)))


async def _pause_reading(intruder: Intruder) -> None:
    intruder.link._transport.pause_reading()  # type: ignore[union-attr]
    await asyncio.sleep(0.2)
    intruder.link._transport.resume_reading()  # type: ignore[union-attr]


async def _send_hostile_bytes(intruder: Intruder) -> None:
    intruder.link._transport.write(draw_hostile_bytes(intruder.random, intruder.random.randrange(3)).data)  # type: ignore[union-attr]


INTRUDER_ACTIONS: dict[str, Callable[[Intruder], Awaitable[None]]] = {
    "vectors of any size": _send_extreme_vectors,
    "other rounds": _send_wrong_rounds,
    "invented types": _send_wrong_types,
    "odd values": _send_malformed_values,
    "burst": _send_burst,
    "replay": _replay_last_frame,
    "joining twice": _register_again,
    "leaving": _close_link,
    "silence": _skip_round,
    "reading nothing": _pause_reading,
    "hostile bytes": _send_hostile_bytes,
}


async def _attack_federation(random: Random, findings: AttackReport, is_star: bool) -> None:
    """Run a star with three honest workers, or gossip of four honest nodes, and one intruder."""
    honest = 3 if is_star else 4
    limits = {"rounds": ROUNDS, "deadline": 5.0, "patience": 60.0}
    settings = (
        make_star_settings(free_port(), honest + 1, federation=limits | {"quorum": 3})
        if is_star
        else make_gossip_settings(honest + 1, federation=limits)
    )
    deployment = make_deployment_from_settings(settings)
    with tempfile.TemporaryDirectory() as folder:
        keys = create_trusted_keys(Path(folder), *["server"] * is_star, *(f"node-{id}" for id in range(honest + 1)))
        honest_nodes = [(Worker if is_star else Peer)(deployment, id, keys=keys[f"node-{id}"]) for id in range(honest)]
        listening: list[NodeProcess] = [Server(deployment, keys=keys["server"])] if is_star else [*honest_nodes]
        vector = "update" if is_star else "half"
        attacks = [
            asyncio.create_task(
                Intruder(node, honest, vector, keys[f"node-{honest}"], random, findings).attack_target()
            )
            for node in listening
        ]
        runs = [asyncio.create_task(node.run()) for node in {*listening, *honest_nodes}]
        try:
            async with asyncio.timeout(300):
                outcomes = await asyncio.gather(*runs)
        finally:
            for task in (*attacks, *runs):
                task.cancel()
            await asyncio.gather(*attacks, *runs, return_exceptions=True)
    for node, outcome in zip({*listening, *honest_nodes}, outcomes, strict=True):
        findings.check_promise(outcome.rounds == ROUNDS, f"{node.id} ended after {outcome.rounds} rounds")
        findings.check_promise(
            outcome.node_idtrics["accuracy"] > MIN_ACCURACY,
            f"{node.id} has accuracy {outcome.node_idtrics['accuracy']:.2f}",
        )
        refused = {id: reasons for id, reasons in node.network.mailbox(node.id).refused.items() if id != honest}
        late = all(reason.startswith("late") for reasons in refused.values() for reason in reasons)
        findings.check_promise(late, f"{node.id} refused messages of honest nodes: {refused}")
    if is_star:
        findings.check_promise(len({outcome.digest for outcome in outcomes}) == 1, "the workers' models differ")
    for node in listening:
        findings.delayed += sum(report.seconds > 0.9 for report in node.history)
        for report in node.history:
            findings.check_promise(
                not {*report.rejected} - {honest}, f"round {report.round} rejected {report.rejected}"
            )


async def attack_star(random: Random, findings: AttackReport) -> None:
    """Attack a server as one of its workers."""
    await _attack_federation(random, findings, is_star=True)


async def attack_gossip(random: Random, findings: AttackReport) -> None:
    """Attack all neighbours at once, each in another way."""
    await _attack_federation(random, findings, is_star=False)


# ---------------------------------------------------------------------------------------- Flower and DDP


def attack_flower(random: Random, findings: AttackReport) -> None:
    """Let two of ten clients of a Flower server reply in another way in each round, also together."""
    from flwr.app import Message
    from flwr.serverapp.strategy import FedAvg

    from byzflow_flower import Robust
    from tests.flower.federation import (
        BATCH_NORM,
        make_client,
        make_grid,
        make_initial_model,
        make_reply,
        measure_target_distance,
        run_strategy,
        to_numpy,
    )
    from tests.flower.hostile_replies import CASES

    earlier_replies: list[tuple[dict[str, Any], dict[str, Any]]] = []

    def scale_update(message: Any, arrays: dict[str, Any], factor: float) -> dict[str, Any]:
        """Return the honest update, times a factor."""
        sent = to_numpy(message.content["arrays"])
        return {name: (sent[name] + (arrays[name] - sent[name]) * factor).astype(sent[name].dtype) for name in sent}

    def make_hostile_train_reply(message: Any, arrays: dict[str, Any], metrics: dict[str, Any]) -> Message:
        earlier_replies.append((arrays, metrics))
        attacks = ("against", "huge claim", "little by little", "earlier reply", "false metrics", *CASES)
        name = random.choice(attacks)
        findings.attempts[name] += 1
        match name:
            case "against":
                return make_reply(message, scale_update(message, arrays, -random.choice((1, 10, 1e6))), metrics)
            case "huge claim":
                return make_reply(
                    message,
                    scale_update(message, arrays, -3),
                    metrics | {"num-examples": random.choice((1e300, 10**15))},
                )
            case "little by little":
                return make_reply(message, scale_update(message, arrays, 1 - random.random()), metrics)
            case "earlier reply":
                return make_reply(message, *random.choice(earlier_replies))
            case "false metrics":
                return make_reply(message, arrays, metrics | {"loss": random.choice((-1e300, 1e300))})
        return CASES[name].answer(message, arrays, metrics)

    def make_false_evaluate_reply(message: Any, metrics: dict[str, Any]) -> Message:
        from flwr.app import MetricRecord, RecordDict

        false_metrics = metrics | {"accuracy": random.choice((1e30, -1e30, float("nan"))), "num-examples": 10**12}
        return Message(RecordDict({"metrics": MetricRecord(false_metrics)}), reply_to=message)

    malicious = make_client(make_hostile_train_reply, make_false_evaluate_reply)
    robust = Robust(FedAvg(), f=2)
    places = random.sample(range(10), 2)
    arrays = make_initial_model(**BATCH_NORM) if random.random() < 0.5 else make_initial_model()
    result = run_strategy(robust, make_grid(10, dict.fromkeys(places, malicious)), 8, arrays)
    findings.check_promise(
        (off := measure_target_distance(result.arrays)) < 0.5, f"the model is {off:.2g} from its target"
    )
    findings.check_promise(len(robust.audit) == 8, f"{len(robust.audit)} of 8 rounds")
    for round_audit in robust.audit:
        honest = {rejection.node_id for rejection in round_audit.rejected} - {100 + place for place in places}
        findings.check_promise(not honest, f"honest clients {honest} were rejected")
    for metrics in result.evaluate_metrics_clientapp.values():
        accuracy = metrics["robust-accuracy"]
        findings.check_promise(0.5 <= accuracy <= 0.6, f"the trimmed accuracy is {accuracy:.2g}")


def attack_ddp(random: Random, findings: AttackReport) -> None:
    """Train on four ranks, of which one attacks."""
    from tests.lightning.conftest import run_ranks

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "found.json")
        run_ranks(Path(folder), 4, "tests.campaigns.bad_rank", str(file), str(random.randrange(10**6)))
        attempts, violations = json.loads(file.read_text())
    findings.attempts.update(attempts)
    findings.violations += violations


# ---------------------------------------------------------------------------------------- the actor server

MB = 1 << 20
TILE, AGGREGATE, ATTACK, TRAIN = (
    "byzflow.actors.tile:Tile",
    "byzflow.api:aggregate",
    "byzflow.api:attack",
    "byzflow.experiments.trainer:train_for_peer",
)
FORBIDDEN_NAMES = (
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
HOSTILE_SPECS = (
    *("mean" + " | nnm" * 1000, "bucketing(rule=" * 500, "mva(f=10, limit=1000000000)", "krum(f=-1)", "canary:run"),
    *("trimmed_mean(f=1e400)", "layerwise(rule='canary:run')", "median(f=1)", "\x1b[2J", "geometric_median"),
)


async def attack_actor_server(random: Random, findings: AttackReport, requests: int = 30) -> None:
    """Attack an actor server as one of its peers and as a stranger, while an honest peer works."""
    from byzflow.actors import resolve
    from byzflow.actors.tcp import ActorServer

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        canary = folder / "written"
        (folder / "canary.py").write_text(f"open({str(canary)!r}, 'w')\ndef run(*_): ...\n")
        keys = create_trusted_keys(folder / "keys", "server", "honest", "hostile")
        stranger = Keys.new("stranger", folder / "keys" / "stranger")
        stranger.trust("server", Keys.open_folder(keys["server"]).certificate)
        sys.path.append(name)  # so that the server's processes could import the canary
        try:
            async with ActorServer("tcp://127.0.0.1:0", keys=keys["server"], memory=256 * MB, call_seconds=5) as server:
                honest: Any = resolve(server.url, keys=keys["honest"])
                await honest.start("honest")
                number, _ = await honest.create(TILE, (torch.ones(4, 3),), {})
                attack = asyncio.create_task(
                    _send_hostile_requests(server, keys["hostile"], canary, requests, random, findings)
                )
                stranger_task = asyncio.create_task(_connect_without_trusted_key(server, stranger.folder, findings))
                while not attack.done():
                    rows = torch.randn(5, 7)
                    right = torch.equal(await honest.call(AGGREGATE, ("median", rows)), rows.median(0).values)
                    findings.check_promise(right, "a wrong answer to the honest peer")
                    await asyncio.sleep(0.01)
                findings.check_promise(
                    (await honest.invoke(number, "shape", (), {}))[0] == 4, "the honest peer's object changed"
                )
                stranger_task.cancel()
                await asyncio.gather(stranger_task, return_exceptions=True)
                await attack
                await honest.close()
        finally:
            sys.path.remove(name)
        findings.check_promise(not canary.exists(), "the server ran code, or wrote a file, of the peer's choice")


async def _connect_without_trusted_key(server: Any, keys: Path, findings: AttackReport) -> None:
    """Ask to be let in with a key that the server does not trust, and without one."""
    from byzflow.actors import resolve

    while True:
        for options in ({"keys": keys}, {}):
            findings.attempts["a stranger"] += 1
            worker: Any = resolve(server.url, timeout=1.0, **options)
            with suppress(ActorError):
                await worker.start("honest")
                await worker.call(AGGREGATE, ("mean", torch.ones(2, 2)))
                findings.violations.append("a stranger was served")
            await worker.close()
            await asyncio.sleep(0.05)


async def _send_hostile_requests(
    server: Any, keys: Path, canary: Path, requests: int, random: Random, findings: AttackReport
) -> None:
    """Make so many requests, each by a new worker if the last one was thrown out."""
    from byzflow.actors import resolve

    def make_hostile_config() -> dict[str, Any]:
        """Return a run whose settings name a file, code or another machine."""
        key, value = random.choice(
            [
                *(("federation", {setting: str(canary)}) for setting in ("checkpoint", "ledger", "topology", "schema")),
                *(("federation", {"program": "canary:run"}), ("model", {"name": "canary:run"})),
                *(("data", {"name": "canary:run"}), ("data", {"name": "mnist", "root": str(canary)})),
                *(("metrics", {"file": str(canary)}), ("nodes", {"backend": "process:"}), ("nodes", {"count": 10_000})),
                *(("attack", {"name": "canary:run"}), ("aggregation", {"aggregator": "canary:run"})),
                ("data", {"name": "synthetic", "train": 10**12}),
            ]
        )
        return {"federation": {"rounds": 1}, "data": {"name": "synthetic"}, "model": {"name": "softmax"}} | {key: value}

    async def send_random_request(worker: Any) -> None:
        rows = random.choice((torch.randn(30, 3), torch.full((5, 2), torch.nan), torch.zeros(0, 3), "x", [], None))
        kind = random.choice(("names", "specs", "objects", "runs", "requests", "memory", "number twice", "leaving"))
        findings.attempts[kind] += 1
        match kind:
            case "names":
                fn = random.choice(FORBIDDEN_NAMES)
                await worker._send_request(random.choice(("call", "create")), fn, ["touch " + str(canary)], {})
                findings.violations.append(f"the server ran {fn!r}")
            case "specs":
                await worker.call(random.choice((AGGREGATE, ATTACK)), (random.choice(HOSTILE_SPECS), rows))
            case "objects":
                object_id, _ = await worker.create(TILE, (torch.ones(9, 9),), {})
                method = random.choice(("__init__", "__class__", "rows", "_run", "turn", "shape"))
                await worker.invoke(random.choice((object_id, object_id + 1, 1, 0, -1, 1 << 62)), method, (), {})
            case "runs":
                await worker.call(TRAIN, ([make_hostile_config()],))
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
                    await worker._rpc.link.send(
                        Frame("call", 1 << 40, [AGGREGATE, [HOSTILE_SPECS[2], torch.randn(30, 3)], {}])
                    )
            case "leaving":
                await worker.close()

    worker: Any = None
    for _ in range(requests):
        if worker is None or worker._rpc is None or worker._rpc.has_ended:
            worker = resolve(server.url, keys=keys)
            await worker.start("honest")  # a name is no identity
        with suppress(Exception):
            async with asyncio.timeout(random.choice((0.1, 1.0, 10.0))):
                await send_random_request(worker)
    await worker.close()


SURFACES: dict[str, Callable[[Random, AttackReport], Any]] = {
    "flower": attack_flower,
    "ddp": attack_ddp,
    "star": attack_star,
    "gossip": attack_gossip,
    "actors": attack_actor_server,
}
"""By the name on the command line."""


def repeat_attack(name: str, repeats: int, seed: int) -> AttackReport:
    """Attack a surface so many times."""
    findings = AttackReport()
    for run_seed in range(seed, seed + repeats):
        before = len(findings.violations)
        try:
            running = SURFACES[name](Random(run_seed), findings)
            if running is not None:
                asyncio.run(running)
        except Exception as error:
            findings.violations.append(f"the run ended: {error!r}"[:300])
        findings.violations[before:] = [f"seed {run_seed}: {violation}" for violation in findings.violations[before:]]
    return findings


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
        findings = repeat_attack(name, options.repeats, options.seed)
        print(
            f"{name}: {options.repeats} runs in {time.perf_counter() - began:.0f} s, "
            f"{findings.attempts.total()} attempts, {len(findings.violations)} violations, "
            f"{findings.delayed} slow rounds"
        )
        print("   ", ", ".join(f"{count} {attempt}" for attempt, count in findings.attempts.most_common()))
        for violation in findings.violations[:20]:
            print(f"    VIOLATION {violation}")
        failed |= bool(findings.violations)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
