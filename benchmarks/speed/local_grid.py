"""Times `LocalGrid` on one and two workers, `flwr run` on the same app, and `byzflow demo` with one and two jobs.

    python -m benchmarks.speed.local_grid [--only grid|demo] [--json]

It needs Linux and two idle cores. Each case runs once, in a new process. The exit code is 1 if results differ.
"""

import argparse
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from tests.flower_home import open_flower_home, read_last_run, run_flwr

ROOT = Path(__file__).parents[2]
CLIENTS = 10
# Nearly equal shares of the digits, and enough epochs for more than 100 ms of training in each client.
RUN_CONFIG = {"aggregator": "auto", "f": 2, "dirichlet-alpha": 100.0, "local-epochs": 100}


def train_on_grid(jobs: int, rounds: int) -> None:
    """Print the seconds of all rounds, and a digest of their accuracies and of each update's distance."""
    from byzflow_flower import LocalGrid
    from byzflow_flower.digits.client_app import app
    from byzflow_flower.digits.server_app import run_federation
    from byzflow_flower.digits.settings import Settings

    settings = Settings.from_run_config(RUN_CONFIG | {"num-server-rounds": rounds})
    accuracies: list[float] = []
    with LocalGrid(dict.fromkeys(range(CLIENTS), app), run_config=settings.run_config(), jobs=jobs) as grid:
        start = time.perf_counter()
        strategy = run_federation(grid, settings, accuracies.append)
        seconds = time.perf_counter() - start
    results = accuracies, [sorted(audit.distances.items()) for audit in strategy.audit]
    print(json.dumps({"seconds": seconds, "digest": hashlib.sha256(repr(results).encode()).hexdigest()}))


def time_python(*arguments: str) -> tuple[float, Any]:
    """Return the seconds of a new Python process, and the JSON that it prints."""
    start = time.perf_counter()
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=900)
    if done.returncode:
        sys.exit(done.stderr)
    return time.perf_counter() - start, json.loads(done.stdout)


def time_flwr_run(rounds: int) -> float:
    """Return the seconds of Flower's simulation with one client on each core, with the start of its SuperLink."""
    run_config = " ".join(f"{key}={value!r}" for key, value in (RUN_CONFIG | {"num-server-rounds": rounds}).items())
    federation = f"num-supernodes={CLIENTS} client-resources-num-cpus=1 init-args-num-cpus=2"
    arguments = ("run", ".", "local", "--stream", "--federation-config", federation, "--run-config", run_config)
    with open_flower_home() as home:
        app = shutil.copytree(ROOT / "examples" / "flower_digits", Path(home["FLWR_HOME"]) / "app")
        start = time.perf_counter()
        log = run_flwr(*arguments, home=home, app=app)
        seconds = time.perf_counter() - start
        if read_last_run(home, app)["status"] != "finished:completed":
            sys.exit(log)
    return seconds


def measure_grid(rounds: int) -> list[dict[str, Any]]:
    code = "from benchmarks.speed.local_grid import train_on_grid; train_on_grid({}, {})"
    one_s, one = time_python("-c", code.format(1, rounds))
    two_s, two = time_python("-c", code.format(2, rounds))
    is_equal = one["digest"] == two["digest"]
    client_ms = 1000 * one["seconds"] / (rounds * CLIENTS)
    work = f"{rounds} rounds of {CLIENTS} clients, {client_ms:.0f} ms each"
    return [
        make_row(f"`LocalGrid`, {work}", "one worker", one["seconds"], two["seconds"], is_equal),
        make_row("the same, from start to exit", "one worker", one_s, two_s, is_equal),
        make_row("the same, from start to exit", "`flwr run`", time_flwr_run(rounds), two_s, None),
    ]


def measure_demo(rounds: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        command = ("-m", "byzflow", "demo", "--rounds", str(rounds), "--out", folder, "--json", "--jobs")
        one_s, one = time_python(*command, "1")
        two_s, two = time_python(*command, "2")
    del one["seconds"], two["seconds"]
    return make_row("`byzflow demo`, from start to exit", "`--jobs 1`", one_s, two_s, one == two)


def make_row(case: str, baseline: str, baseline_s: float, two_s: float, is_equal: bool | None) -> dict[str, Any]:
    return {"case": case, "baseline": baseline, "baseline_s": baseline_s, "two_workers_s": two_s, "equal": is_equal}


def print_table(rows: list[dict[str, Any]]) -> None:
    print("| case | baseline | two workers | speedup | results |\n|---|---|---:|---:|---|")
    for row in rows:
        times = f"{row['baseline']}: {row['baseline_s']:.1f} s | {row['two_workers_s']:.1f} s"
        results = {True: "identical", False: "DIFFERENT", None: "not compared"}[row["equal"]]
        print(f"| {row['case']} | {times} | {row['baseline_s'] / row['two_workers_s']:.2f} | {results} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("grid", "demo"))
    parser.add_argument("--rounds", type=int, help="default: 10 for the grid, and 25 for the demo")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
    rows = []
    if options.only != "demo":
        rows += measure_grid(options.rounds or 10)
    if options.only != "grid":
        rows.append(measure_demo(options.rounds or 25))
    if options.json:
        print(json.dumps(rows, indent=2))
    else:
        print_table(rows)
    sys.exit(any(row["equal"] is False for row in rows))


if __name__ == "__main__":
    main()
