"""Compare real `GossipPeer`s with the weighted mean and with `RobustServer`, on the same federations.

    python -m benchmarks.accuracy.gossip_peers [--seed 1] [--count 12] [--json]

Each federation has equal or unequal sites, and is trained healthy, with a fifth of its sites faulty, and with a larger
minority that is grossly faulty. The peers are threads, on loopback. All methods get the sizes where these differ.
"""

import argparse
import copy
import json
import logging
import random
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks.accuracy.faulty_sites import GROSS_FAULTS, MILD_FAULTS, FaultyFederation
from benchmarks.accuracy.healthy_sites import Model, Settings, predict_logs, write_model
from byzflow import GossipPeer, RobustServer, make_verdict
from byzflow.benchmark.tables import format_table

FAULTS = {"healthy": ("",), "a fifth faulty": GROSS_FAULTS + MILD_FAULTS, "gross minority": GROSS_FAULTS}
SITES_AND_FAULTY = [(5, 2), (7, 3), (8, 3), (10, 4)]
ROUNDS = 16
MEAN, SERVER, PEER, NO_SIZES, SCREENED = METHODS = (
    "mean of the healthy sites",
    "`RobustServer`",
    "`GossipPeer`",
    "without `sizes`",
    "`screened_gossip`",
)
MAX_LOSS_POINTS = 2


def draw_federation(seed: int, index: int, case: str, rounds: int = ROUNDS) -> FaultyFederation:
    """Return the same sites in each case. The faults take turns."""
    choose = random.Random(f"peers/{seed}/{index}").choice
    sites, many = choose(SITES_AND_FAULTY)
    settings = Settings(
        seed=1000 * seed + index,
        sites=sites,
        size_ratio=choose([3, 10, 30]) if index % 2 else 1,
        alpha=choose([100.0, 2.0, 0.5]),
        has_batch_norm=choose([False, False, True]),
        is_pretrained=choose([False, False, True]),
        lr=choose([0.03, 0.1]),
        rounds=rounds,
    )
    faulty = {"healthy": 0, "a fifth faulty": sites // 5}.get(case, many)
    fault = FAULTS[case][index % len(FAULTS[case])]
    return FaultyFederation(settings, fault, faulty, onset=choose([1, 1, rounds // 2]))


def measure_accuracy(federation: FaultyFederation, model: Model) -> float:
    x, y = federation.test
    return 100 * float((predict_logs(write_model(model), x).argmax(1) == y).mean())


def train_centrally(federation: FaultyFederation, combine: Callable[[dict[int, Model], Model], Model]) -> float:
    model = federation.first_model
    for federation.round in range(1, ROUNDS + 1):
        sites = range(federation.settings.sites)
        model = combine({site: federation.train_site(site, model)[0] for site in sites}, model)
    return measure_accuracy(federation, model)


def make_module(model: Model) -> nn.Module:
    module = nn.ModuleDict({"hidden": nn.Module(), "head": nn.Module()})
    for name, array in model.items():
        layer, key = name.split(".")
        if key.startswith("running"):
            module[layer].register_buffer(key, torch.tensor(array))
        else:
            module[layer].register_parameter(key, nn.Parameter(torch.tensor(array)))
    return module


def read_module(module: nn.Module) -> Model:
    return {name: array.numpy().copy() for name, array in module.state_dict().items()}


def train_peers(federation: FaultyFederation, **options: Any) -> tuple[float, list[str]]:
    """Return the accuracy and the suspects of the last site, which is healthy."""
    count = federation.settings.sites
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        peers = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]

    def run_site(index: int) -> tuple[float, list[str]]:
        site = copy.copy(federation)
        module = make_module(site.first_model)
        with np.errstate(all="ignore"), GossipPeer(module, peers, index, **options) as peer:
            for site.round in range(1, federation.settings.rounds + 1):
                trained, _ = site.train_site(index, read_module(module))
                module.load_state_dict({name: torch.tensor(array) for name, array in trained.items()})
                peer.mix()
            verdict = make_verdict(peer)
        with np.errstate(all="ignore"):
            return measure_accuracy(site, read_module(module)), verdict.suspects if verdict else []

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run_site, range(count)))[-1]


def compare_methods(federation: FaultyFederation) -> dict[str, Any]:
    sizes = [len(labels) for _, labels in federation.samples]
    is_unequal = federation.settings.size_ratio > 1
    healthy = range(federation.faulty, len(sizes))

    def average_healthy(models: dict[int, Model], start: Model) -> Model:
        weights = sizes[federation.faulty :]
        arrays = {name: np.average([models[site][name] for site in healthy], 0, weights) for name in start}
        return {name: array.astype(np.float32) for name, array in arrays.items()}

    server = RobustServer(sizes=dict(enumerate(sizes)) if is_unequal else None)
    run: dict[str, Any] = {"sizes": "unequal" if is_unequal else "equal", "faulty": federation.faulty}
    with np.errstate(all="ignore"):  # a destroyed model overflows
        run[MEAN] = train_centrally(federation, average_healthy)
        run[SERVER] = train_centrally(federation, lambda models, start: server.aggregate(models, start=start).value)
    run[PEER], suspects = train_peers(federation, sizes=sizes if is_unequal else None)
    run["accused"] = sum(f"node {site}" in suspects for site in healthy)
    run["named"] = len(suspects) - run["accused"]
    run[NO_SIZES] = train_peers(federation)[0] if is_unequal else run[PEER]
    run[SCREENED] = train_peers(federation, aggregator="screened_gossip(damp_drift=true)")[0]
    return run


def format_results(runs: Sequence[dict[str, Any]]) -> str:
    """Return the mean and the lowest accuracy of each case, and the runs that the peer loses."""
    rows = []
    for case in FAULTS:
        for sizes in "equal", "unequal":
            selected = [run for run in runs if (run["case"], run["sizes"]) == (case, sizes)]
            columns = [[run[method] for run in selected] for method in METHODS]
            if selected:
                rows.append([f"{case}, {sizes}", *(f"{fmean(scores):.1f} ({min(scores):.0f})" for scores in columns)])
    details = []
    for run in runs:
        if run[SERVER] - run[PEER] > MAX_LOSS_POINTS:
            scores = (f"{run[method]:.1f}" for method in (SERVER, PEER))
            details.append([run["federation"], f"{run['faulty']}: {run['fault']}", *scores])
    gap = fmean(run[SERVER] - run[PEER] for run in runs)
    named, faulty, accused = (sum(run[key] for run in runs) for key in ("named", "faulty", "accused"))
    return "\n\n".join(
        [
            format_table(["accuracy in %: mean (worst)", *METHODS], rows),
            f"The server's lead is {gap:+.1f} points. The peer suspects {named} of {faulty} faulty sites, and "
            f"{accused} healthy ones.",
            format_table(["federation", "faulty sites", SERVER, PEER], details),
        ]
    )


def iterate_runs(seed: int, index: int) -> Iterator[dict[str, Any]]:
    for case in FAULTS:
        federation = draw_federation(seed, index, case)
        run = {"federation": federation.settings.describe(), "case": case, "fault": federation.fault}
        yield run | compare_methods(federation)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=12)
    parser.add_argument("--json", action="store_true", help="print one line for each federation and case")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    runs = []
    for index in range(options.count):
        print(f"{index + 1} of {options.count}", file=sys.stderr)
        for run in iterate_runs(options.seed, index):
            runs.append(run)
            if options.json:
                print(json.dumps(run), flush=True)
    if not options.json:
        print(format_results(runs))


if __name__ == "__main__":
    main()
