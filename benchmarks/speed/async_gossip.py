"""Five `byzflow node` processes over TLS, of which some are slow: synchronous against asynchronous gossip.

    python -m benchmarks.speed.async_gossip [CASE ...] [--step 0.2] [--seed 0] [--json]

A step waits instead of computing, so the peers need few cores. It takes `--step` seconds, and ten times as long at a
slow peer. Times count from the first round. The accuracy is the mean over the honest peers' own models.
"""

import argparse
import json
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from byzflow.learning import load, make_model, partition
from tests.federation.remote_runs import ENVIRONMENT, create_trusted_keys
from tests.ports import free_port
from tests.preloaded import preloaded_python

PEERS = 5
STEP_VARIABLE = "ASYNC_GOSSIP_STEP_S"
THREE_SLOW = (1, 1, 10, 10, 10)
TWO_CLASSES_EACH = {"data": {"partition": "label_skew", "per_node": 2}}


@dataclass(frozen=True)
class Case:
    step_factors: tuple[float, ...]
    rounds: int = 250
    staleness: int = 10
    attack: str = ""
    """Of the last peer."""
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


CASES = {
    "sync": Case(THREE_SLOW, rounds=35, staleness=0),
    "async": Case(THREE_SLOW),
    "sync_non_iid": Case(THREE_SLOW, rounds=35, staleness=0, settings=TWO_CLASSES_EACH),
    "async_non_iid": Case(THREE_SLOW, settings=TWO_CLASSES_EACH),
    "async_non_iid_one_slow": Case((1, 1, 1, 1, 10), settings=TWO_CLASSES_EACH),
    "no_attack": Case((1, 1, 10, 10, 0.5)),
    "sign_flip": Case((1, 1, 10, 10, 0.5), attack="sign_flip"),
    "label_flip": Case((1, 1, 10, 10, 0.5), attack="label_flip"),
}


def make_waiting_model() -> torch.nn.Module:
    """Return a softmax classifier that waits in each training step."""

    def wait(module: torch.nn.Module, inputs: object) -> None:
        if torch.is_grad_enabled():
            time.sleep(float(os.environ[STEP_VARIABLE]))

    model = make_model("softmax", (8, 8), 10)
    model.register_forward_pre_hook(wait)
    return model


def write_config(case: Case, seed: int, folder: Path) -> Path:
    local = {"host": "127.0.0.1", "bind_host": "127.0.0.1"}
    config: dict[str, dict[str, Any]] = {
        "federation": {"topology": "complete", "rounds": case.rounds, "staleness": case.staleness, "seed": seed},
        "nodes": {"count": PEERS, "addresses": {id: local | {"port": free_port()} for id in range(PEERS)}},
        "aggregation": {"aggregator": "auto", "f": 1},
        "model": {"name": "benchmarks.speed.async_gossip:make_waiting_model"},
        "training": {"lr": 0.5},
        "metrics": {"every": 1},
    }
    if case.attack:
        config["nodes"]["byzantine"] = 1
        config["attack"] = {"name": case.attack, "knowledge": "own"}
    for section, values in case.settings.items():
        config[section] = config.get(section, {}) | dict(values)
    file = folder / "peers.json"
    file.write_text(json.dumps(config))
    return file


def run_peers(case: Case, step_s: float, seed: int) -> list[list[dict[str, Any]]]:
    """Return the lines of JSON of each honest peer, each with its time of arrival."""
    lines: list[list[dict[str, Any]]] = [[] for _ in range(PEERS)]

    def read_lines(id: int, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            lines[id].append(json.loads(line) | {"at": time.monotonic()})

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        file = write_config(case, seed, folder)
        keys = create_trusted_keys(folder, *(f"node-{id}" for id in range(PEERS)))
        running = []
        for id, factor in enumerate(case.step_factors):
            command = [preloaded_python(), "-m", "byzflow", "node", file, "--id", str(id), "--json"]
            command += ["--keys", keys[f"node-{id}"]]
            if case.attack and id == PEERS - 1:  # it attacks until the others have ended
                command += ["--set", "federation.rounds=1000000"]
            environment = ENVIRONMENT | {STEP_VARIABLE: str(factor * step_s)}
            log = stack.enter_context((folder / f"{id}.log").open("w"))
            process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True)
            stack.enter_context(process)
            reader = threading.Thread(target=read_lines, args=(id, process))
            reader.start()
            stack.callback(reader.join)
            stack.callback(process.kill)
            running.append(process)
        honest = PEERS - bool(case.attack)
        for id, process in enumerate(running[:honest]):
            if process.wait():
                raise RuntimeError(f"peer {id} failed:\n{(folder / f'{id}.log').read_text()}")
    return lines[:honest]


def trace_accuracy(lines: list[list[dict[str, Any]]]) -> list[tuple[float, float]]:
    """Return the seconds and the mean accuracy at the end of each round of any peer. A peer without a round has 0."""
    reports = [(line["at"], id, line) for id, own in enumerate(lines) for line in own if "round" in line]
    began = min(at - line["seconds"] for at, _, line in reports)
    latest = [0.0] * len(lines)
    curve = []
    for at, id, line in sorted(reports, key=lambda report: report[:2]):
        latest[id] = line["metrics"]["accuracy"]
        curve.append((at - began, fmean(latest)))
    return curve


def list_slow_classes(case: Case, seed: int) -> set[int]:
    """Return the classes that only slow peers have."""
    labels = load("digits").train_y
    options = dict(case.settings.get("data", {}))
    parts = partition(options.pop("partition", "iid"), labels, PEERS, seed=seed, **options)
    fast_parts = [part for part, factor in zip(parts, case.step_factors, strict=True) if factor <= 1]
    return set(labels.tolist()) - {label for part in fast_parts for label in labels[part].tolist()}


def measure_case(case: Case, step_s: float, seed: int) -> dict[str, Any]:
    lines = run_peers(case, step_s, seed)
    curve = trace_accuracy(lines)
    metrics = [own[-1]["metrics"] for own in lines]
    recalls = [own[f"recall/{label}"] for own in metrics for label in list_slow_classes(case, seed)]
    return {
        "seconds": curve[-1][0],
        "accuracy": curve[-1][1],
        "worst_accuracy": min(own["accuracy"] for own in metrics),
        "slow_recall": fmean(recalls) if recalls else None,
        "steps": [len(own) - 1 for own in lines],
        "suspects": sorted({name for own in lines for name in own[-1]["verdict"]["suspects"]}),
        "curve": curve,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--step", type=float, default=0.2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    accuracies: dict[str, float] = {}
    for name in arguments.cases:
        result = measure_case(CASES[name], arguments.step, arguments.seed)
        curve = result.pop("curve")
        accuracies[name] = result["accuracy"]
        target = accuracies.get(name.removeprefix("a"))  # of the synchronous run
        if target is not None and "sync" in name:
            result["seconds_to_target"] = next((seconds for seconds, value in curve if value >= target), None)
        if arguments.json:
            print(json.dumps({"case": name} | result), flush=True)
        else:
            cells = (
                f"{key} {value:.3g}" if isinstance(value, float) else f"{key} {value}" for key, value in result.items()
            )
            print(f"{name}: {', '.join(cells)}", flush=True)


if __name__ == "__main__":
    main()
