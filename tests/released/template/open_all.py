"""Opens every stored file beside this program with the installed byzflow, and compares what comes out.

    python open_all.py [PART ...]    all, or some of sweep, run, node, flower, lightning, config

The exit code is 1 if anything differs from expected.json; each difference names its file. The files stay as they are:
copies are opened. `--write` writes expected.json anew, which only the release that made the files may do.
"""

import contextlib
import json
import logging
import math
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import torch  # noqa: F401 (before the forks below, which then need not wait for it)

HERE = Path(__file__).resolve().parent
TRAININGS = ("workers", "ddp", "fsdp")
DESCRIBED = ("--set", "data.description=description.toml")
COUNTED = ("metrics: accuracy", "metrics: attack_success")
"""Shares of test samples that are measured anew. Another processor may put one sample on the other side."""


def start(folder: Path, *words: str) -> Callable[[], str]:
    """Start a command of byzflow in a folder. What is returned waits for its end, and returns its output."""
    output, errors = tempfile.TemporaryFile("w+"), tempfile.TemporaryFile("w+")  # noqa: SIM115 (`end` reads them)
    sys.stdout.flush()
    if not (child := os.fork()):
        code: Any = 1
        try:
            os.chdir(folder)
            os.dup2(output.fileno(), 1)
            os.dup2(errors.fileno(), 2)
            sys.argv = ["byzflow", *words]
            entry_points(group="console_scripts", name="byzflow")["byzflow"].load()()
        except SystemExit as end:
            code = end.code or 0
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code if isinstance(code, int) else 1)

    def end() -> str:
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code:
            errors.seek(0)
            raise RuntimeError(f"exit code {code} of byzflow {' '.join(words)}: {errors.read().strip()[-500:]}")
        output.seek(0)
        return output.read()

    return end


def byzflow(folder: Path, *words: str) -> str:
    """Run a command of byzflow in a folder, and return its output."""
    return start(folder, *words)()


def copied(part: str, folder: Path) -> Path:
    """Copy the files of a part into a folder, and return the copy. It can be written, also if they cannot."""
    at = shutil.copytree(HERE / part, folder / part, copy_function=shutil.copyfile)
    for each in (at, *at.rglob("*/")):
        each.chmod(0o700)
    return at


def last_json(text: str) -> Any:
    return json.loads(text.strip().splitlines()[-1])


def learned(text: str) -> Any:
    """The figures of a run that do not depend on the clock."""
    found = last_json(text)
    return {key: found[key] for key in ("rounds", "metrics") if key in found}


def lines(file: Path) -> list[Any]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def model(file: Path) -> dict[str, Any]:
    """The arrays of a trained model, after byzflow's module of that name has taken them."""
    from safetensors.torch import load_file

    from byzflow.learning import make_model

    module = make_model("softmax", (6,), 3)
    module.load_state_dict(load_file(file))
    return {name: each.flatten().tolist() for name, each in module.state_dict().items()}


def processes(at: Path, file: str, *words: str) -> str:
    """Run the server and the workers of a file on a free port of this machine, and return the server's output."""
    with socket.socket() as free:
        free.bind(("localhost", 0))
        port = free.getsockname()[1]
    here = ("--set", f"server.port={port}", "--set", "server.bind_host=127.0.0.1", "--set", "federation.patience=600")
    ends = [start(at, "node", file, "--id", id, "--json", *here, *words) for id in ("server", "0", "1")]
    outputs = [end() for end in ends]
    return outputs[0]


def train(at: Path, *words: str) -> list[float]:
    """Run train.py, and return the weights."""
    command = [sys.executable, "-B", "-W", "ignore", "train.py", *words]
    output = subprocess.run(command, cwd=at, stdout=subprocess.PIPE, text=True, check=True, timeout=900).stdout
    (line,) = (line for line in output.splitlines() if line.startswith("weights"))
    return [float(word) for word in line.split()[1:]]


def sweep(at: Path) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name in ("small", "own", "table"):
        found[f"{name}.db"] = json.loads(byzflow(at, "report", f"{name}.toml", "--format", "json"))
        with contextlib.closing(sqlite3.connect(at / f"{name}.db")) as file, file:
            file.execute("DELETE FROM known")  # as after an upgrade: byzflow must find the ids itself
        found[f"{name}.db, which runs are done"] = byzflow(at, "sweep", f"{name}.toml", "--check").splitlines()[-1]
    parts = ["small.0-of-2.db", "small.1-of-2.db"]
    found["small.*-of-2.db"] = json.loads(byzflow(at, "report", "small.toml", *parts, "--format", "json"))
    found["table.db, best rounds"] = json.loads(byzflow(at, "report", "table.toml", "--best", "--format", "json"))
    found["table.db as a page"] = "<svg" in byzflow(at, "report", "table.toml", "--format", "html")
    predictions = byzflow(at, "predict", "described.safetensors", "sites.csv").splitlines()
    found["described.safetensors"] = [line.split(",")[:2] for line in predictions[:6]]
    found["best.safetensors"] = [
        line.split(",")[:2] for line in byzflow(at, "predict", "best.safetensors", "sites.csv").splitlines()[:6]
    ]
    found["described_checkpoint, resumed"] = learned(
        byzflow(at, "run", "described.toml", *DESCRIBED, "--resume", "--json")
    )
    return found


def run(at: Path) -> dict[str, Any]:
    found: dict[str, Any] = {"model.safetensors": model(at / "model.safetensors")}
    found["ledger"] = json.loads(byzflow(at, "ledger", "check", "ledger", "--json"))
    found["sized_ledger"] = json.loads(byzflow(at, "ledger", "check", "sized_ledger", "--json"))
    for name in ("star", "sized", "trust", "gossip"):
        checkpoint = "checkpoint" if name == "star" else f"{name}_checkpoint"
        if name != "star":
            found[f"{name}.jsonl as a page"] = "<svg" in byzflow(at, "report", f"{name}.jsonl", "--format", "html")
        output = byzflow(at, "run", f"{name}.toml", "--resume", "--rounds", "--json").splitlines()
        found[f"{checkpoint}, resumed"] = [len(output) - 1, learned(output[-1])]  # two rounds were left
    table = [line.split(",") for line in (at / "star.csv").read_text().splitlines()]
    found["star.csv, continued"] = [table[0], [[row[0], len(row)] for row in table[1:]]]
    for name in ("trust", "gossip"):
        rounds = lines(at / f"{name}.jsonl")
        kept = [{key: each[key] for key in ("round", "metrics", "connected")} for each in rounds]
        found[f"{name}.jsonl, continued"] = {"settings": rounds[0]["settings"], "rounds": kept}
    found["ledger, continued"] = json.loads(byzflow(at, "ledger", "check", "ledger", "--json"))
    found["sized_ledger, continued"] = json.loads(byzflow(at, "ledger", "check", "sized_ledger", "--json"))
    found["model.safetensors, after the last round"] = model(at / "model.safetensors")
    return found


def node(at: Path) -> dict[str, Any]:
    before = model(at / "model.safetensors")
    output = processes(at, "star.toml", "--resume")
    return {
        "model.safetensors": before,
        "checkpoint of the server, resumed": [len(output.splitlines()) - 1, learned(output)],  # two rounds were left
        "model.safetensors, after the last round": model(at / "model.safetensors"),
    }


def flower(at: Path) -> dict[str, Any]:
    found = {"audit.jsonl": json.loads(byzflow(at, "audit", "audit.jsonl", "--json"))}
    sys.path.insert(0, str(at))
    import app

    logging.getLogger("flwr").setLevel(logging.ERROR)
    with contextlib.chdir(at):
        found["checkpoint, resumed"] = app.run(app.robust(), 5) | {"trained": sorted(set(app.CALLS))}
        strategy = app.robust(**{"robust-checkpoint": "", "audit-file": ""})
        strategy.load_state("state.safetensors")
        found["state.safetensors, one more round"] = app.run(strategy, 1)
    return found | {"audit.jsonl, continued": json.loads(byzflow(at, "audit", "audit.jsonl", "--json"))}


def lightning(at: Path) -> dict[str, Any]:
    found = {f"{kind}.ckpt, three more steps": train(at, kind, "9", "--from", f"{kind}.ckpt") for kind in TRAININGS}
    return found | {"faults.jsonl": json.loads(byzflow(at, "audit", "faults.jsonl", "--json"))}


def config(at: Path) -> dict[str, Any]:
    from byzflow.topology.topology import topology

    copied("sweep", at.parent)  # star.toml names its table
    found = {"star.toml": last_json(byzflow(at, "run", "star.toml", "--check", "--json"))}
    found["sites.toml"] = learned(processes(at, "sites.toml"))
    try:
        byzflow(at, "run", "watched.toml", "--check")
    except RuntimeError as error:
        if "pip install" not in str(error):  # a monitor that lacks its package was understood
            raise
    for file in ("edges.csv", "matrix.txt", "graph.gml", "graph.json"):
        graph = topology(at / file, 5)
        found[file] = [sorted(sorted(edge) for edge in graph.edges), graph.weights and list(graph.weights)]
    return found


PARTS = {each.__name__: each for each in (sweep, run, node, flower, lightning, config)}


def differences(expected: Any, found: Any, where: str) -> list[str]:
    """Return the missing and the different values. Further keys are fine, and so are small differences of rounding."""
    if isinstance(expected, dict) and isinstance(found, dict):
        lacking = [f"{where}: {key} is lost" for key in expected if key not in found]
        return lacking + [d for key in expected if key in found
                          for d in differences(expected[key], found[key], f"{where}: {key}")]  # fmt: skip
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return [d for k, (a, b) in enumerate(zip(expected, found, strict=True))
                for d in differences(a, b, f"{where}[{k}]")]  # fmt: skip
    numbers = all(isinstance(each, int | float) for each in (expected, found))
    near = 0.02 if where.endswith(COUNTED) else 1e-4
    same = math.isclose(expected, found, rel_tol=1e-3, abs_tol=near) if numbers else expected == found
    return [] if same else [f"{where}: {str(found)[:200]!r}, not {str(expected)[:200]!r}"]


def main() -> None:
    write = "--write" in sys.argv
    parts = [word for word in sys.argv[1:] if word != "--write"] or list(PARTS)
    file = HERE / "expected.json"
    expected = json.loads(file.read_text()) if file.exists() else {}
    problems = []
    with tempfile.TemporaryDirectory() as folder:
        for name in parts:
            at = copied(name, Path(folder, name))
            try:
                found = PARTS[name](at)
            except Exception as error:
                problems.append(f"{name}: {type(error).__name__}: {error}")
                continue
            if write:
                expected[name] = found
            else:
                problems += differences(expected[name], found, name)
    if write:
        file.write_text(json.dumps(expected, indent=1, ensure_ascii=False) + "\n")
    for problem in problems:
        print(problem)
    print(f"{', '.join(parts)}: {len(problems)} problems")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
