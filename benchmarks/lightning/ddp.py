"""Robust data-parallel reduction beside DDP's own: step time, bytes on the wire and peak memory.

    python -m benchmarks.lightning.ddp                    # d = 1.27e7, 4 ranks on this machine, gloo
    python -m benchmarks.lightning.ddp --json FILE --d 1000000 --ranks 2 --rounds 5
    python -m benchmarks.lightning.ddp --dtype float32 bfloat16 float16 --only "arc | caf" "FSDP, arc | caf"

A step is a forward pass that costs next to nothing, the backward pass with whatever is reduced in it, and the
reduction after it. The contestants take turns within one run; a ratio is the median over the rounds of a step's time
over that of plain DDP with the same dtype in the same round. Every rank has one thread.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
DTYPES = ["float32", "bfloat16", "float16"]
COLUMNS = ("step ms", "time", "CPU", "MB sent", "bytes", "extra MB", "memory")


def measure(ranks: int, d: int, rounds: int, limit: float, dtypes: list[str], only: list[str]) -> dict[str, Any]:
    """Run `benchmarks.lightning.ddp_rank` under torchrun, and return the figures of rank 0 by dtype and contestant."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "out.json")
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
        command += ["-m", "benchmarks.lightning.ddp_rank", str(file), str(d), str(rounds), ",".join(dtypes), *only]
        done = subprocess.run(
            command, cwd=ROOT, env=os.environ | {"OMP_NUM_THREADS": "1"}, timeout=limit, capture_output=True, text=True
        )
        if done.returncode:
            raise SystemExit(f"{' '.join(command)} failed:\n{done.stderr[-4000:]}")
        found: dict[str, Any] = json.loads(file.read_text())
        return found


def table(results: list[dict[str, Any]]) -> str:
    """Markdown: one row for each contestant of each run."""
    lines = [
        f"| ranks | d | dtype | reduction | {' | '.join(COLUMNS)} |",
        "|" + " ---: |" * 2 + " --- |" * 2 + " ---: |" * 7,
    ]
    for run in results:
        for name, x in run["contestants"].items():
            lines.append(
                f"| {run['ranks']} | {run['d']:.2e} | {run['dtype']} | {name.replace('|', 'then')} | "
                f"{x['seconds'] * 1e3:.1f} | {x['time_ratio']:.2f} | {x['cpu_ratio']:.2f} | "
                f"{x['bytes'] / 1e6:.1f} | {x['bytes_ratio']:.3f} | {x['memory'] / 1e6:.0f} | {x['memory_ratio']:.2f} |"
            )
    return "\n".join(lines)


def main() -> None:
    """Measure every combination, print the table, write the JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--d", type=int, nargs="+", default=[12_700_000], help="parameters of the model")
    parser.add_argument("--ranks", type=int, nargs="+", default=[4], help="processes")
    parser.add_argument("--dtype", nargs="+", choices=DTYPES, default=DTYPES[:1], help="of parameters and gradients")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help="contestants beside DDP; default: all")
    parser.add_argument("--rounds", type=int, default=7, help="steps of each contestant")
    parser.add_argument("--limit", type=float, default=600, help="seconds for one combination")
    parser.add_argument("--json", type=Path, help="write the figures to this file")
    arguments = parser.parse_args()
    if min([*arguments.d, *arguments.ranks, arguments.rounds]) < 1:
        parser.error("--d, --ranks and --rounds must be at least 1")
    results = []
    for ranks in arguments.ranks:
        for d in arguments.d:
            found = measure(ranks, d, arguments.rounds, arguments.limit, arguments.dtype, arguments.only)
            results += [{"ranks": ranks, "d": d, "dtype": dtype, "contestants": x} for dtype, x in found.items()]
    print(table(results))
    if arguments.json:
        machine = {"system": platform.platform(), "cores": os.cpu_count(), "load": os.getloadavg()[0]}
        arguments.json.write_text(json.dumps({"machine": machine, "results": results}, indent=1))


if __name__ == "__main__":
    main()
