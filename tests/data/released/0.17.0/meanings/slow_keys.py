"""Folders of keys. They were made for this test alone, and protect nothing."""

import json
import subprocess
import sys
from pathlib import Path
from unittest import mock

from .tools import TIMEOUT, program, read_json, read_output, reserve_port

NAMES = {"server": "server", "0": "node-0", "1": "node-1"}
FILE = """
federation = {rounds = 2, patience = 600}
nodes.count = 2
data = {name = "synthetic", features = 6, classes = 3, train = 64, test = 32}
model.name = "softmax"
aggregation = {aggregator = "mean", f = 0}
server = {host = "127.0.0.1", bind_host = "127.0.0.1"}
"""


def store():
    with mock.patch("byzflow.transport.keys.VALIDITY_YEARS", 100):  # the record must outlive the usual ten years
        for name in NAMES.values():
            read_output("keys", "new", name, "--dir", name)
    for name in ("node-0", "node-1"):
        read_output("keys", "trust", name, f"{name}/own.crt", "--dir", "server")
        read_output("keys", "trust", "server", "server/own.crt", "--dir", name)


@program
def folders_keep_their_trust():
    return {name: read_json("keys", "list", "--dir", name) for name in NAMES.values()}


@program
def nodes_train_with_stored_keys():
    port = reserve_port()
    Path("star.toml").write_text(FILE)
    command = [sys.executable, "-B", "-m", "byzflow", "node", "star.toml", "--json", "--set", f"server.port={port}"]
    nodes = [
        subprocess.Popen([*command, "--id", node, "--keys", name], stdout=subprocess.PIPE, text=True)
        for node, name in NAMES.items()
    ]
    try:
        outputs = [node.communicate(timeout=TIMEOUT)[0] for node in nodes]
    finally:
        for node in nodes:
            node.kill()
            node.wait()
    result = json.loads(outputs[0].splitlines()[-1])
    return {
        "exit codes": [node.returncode for node in nodes],
        "rounds": result["rounds"],
        "loss": result["metrics"]["loss"],
    }
