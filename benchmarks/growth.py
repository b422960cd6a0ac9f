"""The time and memory of the commands that read or write files, at two sizes: python -m benchmarks.growth.

Processor seconds and peak memory are those of the whole process, with its start.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from byzflow.experiments.plan import read_plan
from byzflow.experiments.store import Result, Store
from byzflow.experiments.trainer import build_stored_config

COMMAND = [sys.executable, "-c", "from byzflow.cli import main; main()"]
RUN = 'model.name = "softmax"\nnodes.count = 10\n'
Words = list[str]


def table(size: int) -> Words:
    """One round on a table of samples with 20 columns."""
    draw = np.random.default_rng(0)
    x, y = draw.normal(size=(size, 20)), draw.integers(0, 3, size)
    np.savetxt("t.csv", np.column_stack([x, y]), "%.5g", ",", header=",".join([*map(str, range(20)), "y"]), comments="")
    Path("t.toml").write_text(f'{RUN}federation.rounds = 1\ndata.name = "t.csv"\ndata.label = "y"\n')
    return ["run", "t.toml"]


def archive(size: int) -> Words:
    """One round on an archive of arrays with the same samples as `table`."""
    draw = np.random.default_rng(0)
    np.savez("a.npz", x=draw.normal(size=(size, 20)), y=draw.integers(0, 3, size))
    Path("a.toml").write_text(f'{RUN}federation.rounds = 1\ndata.name = "a.npz"\n')
    return ["run", "a.toml"]


def graph(size: int) -> Words:
    """One round of gossip over a file of edges, with a tenth as many nodes."""
    nodes = size // 10
    Path("g.txt").write_text("".join(f"{k % nodes} {(k % nodes + 1 + k // nodes) % nodes}\n" for k in range(size)))
    shape = 'federation.topology = "g.txt"\nfederation.rounds = 1\ndata.name = "synthetic"\nmodel.name = "softmax"\n'
    Path("g.toml").write_text(f"{shape}nodes.count = {nodes}\n")
    return ["run", "g.toml"]


def sweep(size: int) -> Words:
    """The plan of a sweep."""
    Path("s.toml").write_text(f'{RUN}data.name = "synthetic"\n[sweep.mean]\n"federation.seed" = {list(range(size))}\n')
    return ["sweep", "s.toml", "--check"]


def report(size: int) -> Words:
    """The tables of a sweep with ten cells."""
    cells = '[sweep.each]\n"training.lr" = [0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0]\n'
    seeds = f'[sweep.mean]\n"federation.seed" = {list(range(size // 10))}\n'
    Path("r.toml").write_text(f'{RUN}data.name = "synthetic"\n{cells}{seeds}')
    metrics = [(k, name, 0.5) for k in range(10) for name in ("accuracy", "loss")]
    with Store(Path("r.db")) as store:
        runs = read_plan("r.toml").runs
        store.begin(runs)
        store.add((run.id, build_stored_config(run.config), Result(metrics, 1.0)) for run in runs)
    return ["report", "r.toml"]


def rounds(size: int) -> Words:
    """A run with metrics, a ledger and a checkpoint in each round."""
    files = f'federation.checkpoint = "s{size}"\nfederation.ledger = "ledger{size}"\nmetrics.file = "r{size}.jsonl"\n'
    Path("f.toml").write_text(f'{RUN}{files}data.name = "synthetic"\nfederation.rounds = {size}\nmetrics.every = 100\n')
    return ["run", "f.toml"]


def ledger(size: int) -> Words:
    """The check of that run's ledger."""
    return ["ledger", "check", f"ledger{size}"]


def page(size: int) -> Words:
    """The page of that run."""
    return ["report", f"r{size}.jsonl", "--format", "html"]


def audit(size: int) -> Words:
    """The audit of a Flower run."""
    nodes = {str(node): {"weight": 0.1, "distance": 1.0, "suspicion": 0.1} for node in range(10)}
    line = {"step": "train", "operator": "median", "kept_model": "", "votes": 0, "nodes": nodes}
    rows = (json.dumps(line | {"round": k + 1, "rejected": [], "excluded": []}) for k in range(size))
    Path("audit.jsonl").write_text("\n".join(rows) + "\n")
    return ["audit", "audit.jsonl"]


SIZES: dict[Callable[[int], Words], tuple[int, str]] = {
    table: (20_000, "samples"),
    archive: (20_000, "samples"),
    graph: (1_000, "edges"),
    sweep: (1_000, "runs"),
    report: (1_000, "runs"),
    rounds: (300, "rounds"),
    ledger: (300, "rounds"),
    page: (300, "rounds"),
    audit: (1_000, "rounds"),
}


LAUNCHER = """
import os, subprocess, sys
with open("told", "w") as told, subprocess.Popen(sys.argv[1:], stdout=told, stderr=told) as process:
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
print(process.returncode, used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)
"""
"""A small program, because Linux counts the memory of the program that starts another as memory of both."""


def measured(words: Words) -> tuple[float, float]:
    """Return the processor seconds and the peak memory in MiB of a command."""
    told = subprocess.run(
        [sys.executable, "-c", LAUNCHER, *COMMAND, *words], capture_output=True, text=True, check=True
    )
    code, seconds, memory = map(float, told.stdout.split())
    if code:
        raise RuntimeError(f"{' '.join(words)}: {Path('told').read_text()[-500:]}")
    return seconds, memory


def lines() -> Iterator[str]:
    """The rows of the table, in Markdown."""
    yield "| command | size | processor time | memory |\n|---|---|---|---|"
    for prepare, (size, unit) in SIZES.items():
        found = []
        for times in (1, 10):
            words = prepare(size * times)
            found.append(measured(words))
        (short, small), (long, large) = found
        yield (
            f"| `byzflow {' '.join(words)}` | {size:,} and {10 * size:,} {unit} | {short:.1f} and {long:.1f} s | "
            f"{small:,.0f} and {large:,.0f} MiB |"
        )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for line in lines():
            print(line, flush=True)
