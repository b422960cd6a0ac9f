"""Kills a run before its first write, before its second, and so on, and prints what each has left after a resume.

python killed_runs.py HOST FOLDER SEED SHARE, where SHARE is the share of the writes to try.
"""

import json
import logging
import os
import random
import re
import signal
import sys
import traceback
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam
from safetensors.torch import load_file

import byzflow
import byzflow.config.build  # once for all processes
from byzflow.aggregation.state import hash_tensors
from byzflow.checkpoints import history_file
from byzflow.cli import main
from byzflow_flower import LocalGrid, Robust

ROUNDS = 5
WRITES = ("os.rename", "os.link", "os.remove", "os.truncate", "os.mkdir", "os.rmdir", "os.chmod", "fsync")
CONFIG = f"""
federation = {{rounds = {ROUNDS}, checkpoint = "kept"}}
nodes = {{count = 5, byzantine = 1}}
data = {{name = "synthetic", train = 100, test = 40}}
model = {{name = "softmax", file = "model.safetensors", keep = "KEEP"}}
metrics = {{file = "METRICS"}}
"""
history_file.MAX_HELD_ROUNDS = 2


def make_step(node, number, weights):
    step = 0.2 * (1 - weights) + 0.01 * np.random.default_rng([number, node]).standard_normal(len(weights))
    if node == 1 and number <= 2:
        return step * np.nan
    return -5 * step if node == 2 else step


def run_flower():
    app = ClientApp()

    @app.train()
    def train(message, context):
        weights = message.content["arrays"]["w"].numpy()
        weights = weights + make_step(context.node_id, message.content["config"]["server-round"], weights)
        content = {"arrays": ArrayRecord({"w": Array(weights)}), "metrics": MetricRecord({"num-examples": 10})}
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 10, **score(0, message.content["arrays"])})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def score(number, arrays):
        return MetricRecord({"loss": float(((arrays["w"].numpy() - 1) ** 2).mean())})

    strategy = Robust(FedAdam(eta=0.1), f=2, checkpoint="kept", audit_file="rounds.jsonl", keep_checkpoints=True)
    grid, model = LocalGrid(dict.fromkeys(range(1, 8), app)), ArrayRecord({"w": Array(np.zeros(50))})
    result = strategy.start(grid, model, ROUNDS, evaluate_fn=score)
    metrics = [result.train_metrics_clientapp, result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp]
    metrics = [{number: dict(record) for number, record in kind.items()} for kind in metrics]
    return result.arrays["w"].numpy().tolist(), byzflow.make_verdict(strategy).as_dict(), metrics


def run_server():
    def save():
        torch.save({"server": server.state_dict(), "model": model, "done": done}, "state.new")
        os.replace("state.new", "state.pt")

    server, model, done = byzflow.RobustServer(f=2, audit_file="rounds.jsonl"), torch.zeros(50).double(), 0
    if Path("state.pt").exists():
        saved = torch.load("state.pt")
        server.load_state_dict(saved["server"])
        model, done = saved["model"], saved["done"]
    while done < ROUNDS:
        done += 1
        models = {node: model + torch.from_numpy(make_step(node, done, model.numpy())) for node in range(1, 8)}
        model = server.aggregate(models, start=model).value
        save()
    return model.tolist(), byzflow.make_verdict(server).as_dict()


def run_command():
    sys.argv = ["byzflow", "run", "../run.toml", "--resume", "--json"]
    sys.argv += ["--set", "federation.checkpoint=kept", "--set", "model.file=model.safetensors"]
    with pytest.raises(SystemExit) as end:
        main()
    assert not end.value.code
    summary = json.loads(Path("../stdout").read_text())
    return hash_tensors(load_file("model.safetensors")), summary.pop("verdict"), summary | {"seconds_per_round": 0}


def read_rounds():
    if Path("rounds.csv").exists():
        return re.sub(r"(?m)^(\d+),[^,]*|[^,]*\+00:00", r"\1", Path("rounds.csv").read_text())  # without times
    lines = [json.loads(line) | {"time": "", "seconds": 0} for line in Path("rounds.jsonl").read_text().splitlines()]
    return lines, byzflow.make_verdict("rounds.jsonl").as_dict()


def run_process(run, folder, fatal_write):
    """Return whether the process was killed. Else it has left its results, and its number of writes."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert code in (0, -signal.SIGKILL), (folder.parent / "stderr").read_text()
        return bool(code)
    writes = 0

    def count_write(event, arguments):
        nonlocal writes
        if event in WRITES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            writes += 1
            if writes == fatal_write:
                os.kill(os.getpid(), signal.SIGKILL)

    def sync(descriptor):
        sys.audit("fsync")

    try:
        folder.mkdir(exist_ok=True)
        os.chdir(folder)
        for stream, name in ((1, "../stdout"), (2, "../stderr")):
            os.dup2(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), stream)
        os.fsync = sync
        sys.addaudithook(count_write)
        results = run()
        total, fatal_write = writes, 0
        files = sorted(str(path) for path in Path().rglob("*"))
        text = json.dumps({"results": results, "rounds": read_rounds(), "files": files}).replace(str(folder), "")
        Path("../result").write_text(f"{total}\n{text}")
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    host, root, seed, share = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
    run = {"Robust": run_flower, "RobustServer": run_server}.get(host, run_command)
    keep, file = ("best", "rounds.csv") if host == "run best" else ("last", "rounds.jsonl")
    (root / "run.toml").write_text(CONFIG.replace("KEEP", keep).replace("METRICS", file))
    logging.getLogger("flwr").setLevel("ERROR")
    run_process(run, root / "whole", 0)
    total, whole = (root / "result").read_text().split("\n")
    print(whole, flush=True)
    for write in sorted(random.Random(seed).sample(range(1, int(total) + 1), round(share * int(total)))):
        assert run_process(run, root / f"{write:05}", write)
        run_process(run, root / f"{write:05}", 0)
        print((root / "result").read_text().split("\n")[1], flush=True)
