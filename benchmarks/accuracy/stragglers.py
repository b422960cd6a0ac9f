"""What stragglers cost a Flower run, and what a short timeout and `grace` gain and lose.

Twelve sites train a small network on digits, on a simulated clock. Cells are the mean minutes of a run, and its final
test accuracy in %.

    python -m benchmarks.accuracy.stragglers
"""

import argparse
import logging
import math
import random
from typing import NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow import make_verdict
from byzflow_flower import Robust
from byzflow_flower.digits import task

NODES = range(10, 22)
SPECIAL = (10, 11)  # the slow sites, or the attackers
USUAL_S = 60
ALPHA = 0.5
OWN_CLASSES = 2
ATTACK_FACTOR = -4


class Scenario(NamedTuple):
    """`special` has the seconds of the first sites. `straggling` is the chance of a 3 to 10 times slower training."""

    straggling: float = 0.0
    special: tuple[float, ...] = ()
    has_attack: bool = False
    is_just_in_time: bool = False
    has_own_classes: bool = False


class Server(NamedTuple):
    is_robust: bool = True
    timeout: float = 3600
    grace: float | None = None


SCENARIOS = {
    "no stragglers": Scenario(),
    "random stragglers": Scenario(0.1),
    "the same, and two fastest attackers": Scenario(0.1, (1, 1), has_attack=True),
    "two sites always slow": Scenario(special=(360, 480)),
    "the same, with classes of their own": Scenario(special=(360, 480), has_own_classes=True),
    "two attackers just in time": Scenario(has_attack=True, is_just_in_time=True),
    "one hung site": Scenario(special=(math.inf,)),
}
SERVERS = {
    "FedAvg": Server(is_robust=False),
    "`Robust`": Server(),
    "`timeout=90`": Server(timeout=90),
    "`grace=12`": Server(grace=12),
}


def split_samples(seed: int, has_own_classes: bool) -> dict[int, task.Samples]:
    (x, y), _ = task.load(seed)
    if not has_own_classes:
        return {node: task.client_data(place, len(NODES), ALPHA, seed) for place, node in enumerate(NODES)}
    is_own = y >= task.CLASSES - OWN_CLASSES
    common = torch.where(~is_own)[0]
    parts = [common[part] for part in task.split_indices(y[common].numpy(), len(NODES), ALPHA, seed)]
    for place, own in enumerate(torch.where(is_own)[0].chunk(len(SPECIAL))):
        parts[place] = torch.cat([parts[place], own])
    return {node: (x[part], y[part]) for node, part in zip(NODES, parts, strict=True)}


def run_federation(scenario: Scenario, server: Server, seed: int, rounds: int) -> tuple[float, float, int]:
    """Return the simulated minutes, the test accuracy in %, and the number of honest suspects."""
    random.seed(seed)
    samples = split_samples(seed, scenario.has_own_classes)
    net = task.make_model(seed)
    attackers = SPECIAL if scenario.has_attack else ()
    special = dict(zip(SPECIAL, scenario.special, strict=False))
    if scenario.is_just_in_time:
        special = dict.fromkeys(SPECIAL, server.timeout - 5)

    def make_seed(message: Message) -> list[int]:
        return [seed, message.metadata.dst_node_id, int(str(message.content["config"]["server-round"]))]

    def choose_seconds(message: Message, now: float) -> float:
        rng = np.random.default_rng([*make_seed(message), 1])
        seconds = USUAL_S * rng.lognormal(sigma=0.2)
        if rng.random() < scenario.straggling:
            seconds *= rng.uniform(3, 10)
        return special.get(message.metadata.dst_node_id, seconds)

    def train_site(message: Message) -> Message:
        node = message.metadata.dst_node_id
        sent = message.content.array_records["arrays"].to_torch_state_dict()
        net.load_state_dict(sent)
        task.train(net, samples[node], epochs=2, lr=0.2, batch=32, seed=make_seed(message))
        trained = net.state_dict()
        if node in attackers:
            trained = {name: sent[name] + ATTACK_FACTOR * (trained[name] - sent[name]) for name in sent}
        metrics = MetricRecord({"num-examples": len(samples[node][1])})
        return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics}), reply_to=message)

    plain = FedAvg(fraction_evaluate=0.0)
    strategy = Robust(plain, grace=server.grace) if server.is_robust else plain
    grid = ClockGrid(NODES, choose_seconds, train_site)
    with grid.share_clock():
        result = strategy.start(grid, ArrayRecord(net.state_dict()), num_rounds=rounds, timeout=server.timeout)
    net.load_state_dict(result.arrays.to_torch_state_dict())
    suspects = set(make_verdict(strategy).suspects) if server.is_robust else set()
    honest_suspects = suspects - {f"node {node}" for node in attackers}
    return grid.now / 60, 100 * task.evaluate(net, task.load(seed)[1])[1], len(honest_suspects)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=20)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    honest_suspects = dict.fromkeys(SERVERS, 0)
    print(f"| scenario | {' | '.join(SERVERS)} |\n|---|{'---:|' * len(SERVERS)}")
    for title, scenario in SCENARIOS.items():
        cells = []
        for name, server in SERVERS.items():
            runs = [run_federation(scenario, server, seed, arguments.rounds) for seed in range(arguments.seeds)]
            minutes, accuracy, _ = np.mean(runs, 0)
            honest_suspects[name] += sum(run[2] for run in runs)
            cells.append(f"{minutes:,.0f} / {accuracy:.1f}")
        print(f"| {title} | {' | '.join(cells)} |", flush=True)
    print(f"Honest suspects in all runs: {honest_suspects}")


if __name__ == "__main__":
    main()
