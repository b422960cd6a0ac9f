"""Disturbs a Flower run at its first write, at its second, and so on, withdraws a site, and prints what is left of it.

python withdrawn_runs.py FAULT FOLDER SHARE, where SHARE is the share of the writes to try.
"""

import errno
import json
import logging
import os
import random
import signal
import sys
import threading
import traceback
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch.utils.tensorboard  # noqa: F401 (once for all processes)
from click.testing import CliRunner
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from byzflow.checkpoints import history_file
from byzflow.cli import group
from byzflow.errors import ByzflowError
from byzflow_flower import LocalGrid, Robust

SITE, NAME, SCORE = 5, "Uppsala", 987654321
SIZE, FIRST_UPDATE, ROUNDS = 23, 3, 4
NEEDS_SPACE = ("open", "os.link", "os.mkdir", "fsync")
WRITES = (*NEEDS_SPACE, "os.rename", "os.remove", "os.truncate", "os.rmdir", "os.chmod")
history_file.MAX_HELD_ROUNDS = 1
app = ClientApp()


@app.train()
def train(message, context):
    number, is_site = message.content["config"]["server-round"], context.node_id == SITE
    if is_site and number < FIRST_UPDATE:
        raise ValueError(f"a row has {SCORE}")
    step = 0.1 + 0.01 * np.random.default_rng([number, context.node_id]).standard_normal(SIZE)
    step[0] = 0.1 * is_site  # only the site moves this number
    arrays = ArrayRecord([message.content["arrays"]["0"].numpy() + step])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 10})}), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    metrics = MetricRecord({"num-examples": 10, "loss": SCORE if context.node_id == SITE else 1})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def run():
    options = {"keep_checkpoints": True, "contributions": True, "audit_file": "audit.jsonl"}
    strategy = Robust(FedAvg(), checkpoint="run", tensorboard_dir="board", node_names={SITE: NAME}, **options)
    strategy.start(LocalGrid(dict.fromkeys(range(1, 6), app)), ArrayRecord([np.zeros(SIZE)]), ROUNDS)


def run_process(fault, first_write):
    """Leave the number of writes in a file, unless the process is killed."""
    if pid := os.fork():
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) in (0, -signal.SIGKILL)
        return
    writes = 0

    def disturb(event, arguments):
        nonlocal writes
        if event not in WRITES or threading.current_thread() is not threading.main_thread():
            return
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        writes += 1
        if writes < first_write:
            return
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        is_large = "flower.safetensors" in str(arguments)
        if event in NEEDS_SPACE and (fault == "full disk" or is_large):
            raise OSError(errno.ENOSPC, "No space left on device")

    try:
        os.fsync = lambda descriptor: sys.audit("fsync")
        sys.addaudithook(disturb)
        with suppress(ByzflowError, OSError):  # a start may fail
            run()
        first_write = sys.maxsize
        Path("../writes").write_text(str(writes))
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def holds_site(file):
    data = file.read_bytes()
    if NAME.encode() in data or str(SCORE).encode() in data or "tfevents" in file.name:
        return True
    if not data[8:].startswith(b'{"'):  # no safetensors file
        return False
    return any(array.shape == (SIZE,) and array[0] for array in load_file(file).values())


def list_traces():
    return sorted(str(file) for file in Path().rglob("*") if file.is_file() and holds_site(file))


def withdraw():
    result = CliRunner().invoke(group, ["rewind", "run", "--without", NAME, "--json"])
    if result.exit_code:
        return {"refusal": result.stderr}
    answer = json.loads(result.stdout)
    before = list_traces()
    for file in answer["files"]:
        os.remove(file)
    has_checkpoint = Path(answer["folder"], "flower.safetensors").is_file()
    return {"round": answer["round"], "before": before, "after": list_traces(), "can resume": has_checkpoint}


if __name__ == "__main__":
    fault, root, share = sys.argv[1], Path(sys.argv[2]), float(sys.argv[3])
    logging.disable()

    def try_write(write):
        os.chdir(root)
        os.mkdir(str(write))
        os.chdir(str(write))
        run_process(fault, write)
        print(json.dumps(withdraw()), flush=True)

    try_write(sys.maxsize)
    total = int((root / "writes").read_text())
    for write in sorted(random.Random(0).sample(range(1, total + 1), round(share * total))):
        try_write(write)
