"""The checkpoint of a server, whose model has the statistics of BatchNorm."""

import subprocess
import sys
from pathlib import Path

from safetensors.torch import load_file

from .tools import TIMEOUT, program, read_output, reserve_port

MODEL = '''"""A model with buffers."""

from torch import nn


def make():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))
'''
FILE = """
federation = {rounds = 2, patience = 600, checkpoint = "saved"}
nodes.count = 2
data = {name = "synthetic", features = 2, classes = 2, train = 64, test = 32}
model = {name = "normalized_model:make", file = "model.safetensors"}
aggregation = {aggregator = "mean", f = 0}
server = {host = "127.0.0.1", bind_host = "127.0.0.1"}
"""


def make_arguments():
    port = reserve_port()
    return ["node", "star.toml", "--set", f"server.port={port}"]


def store():
    Path("normalized_model.py").write_text(MODEL)
    Path("star.toml").write_text(FILE)
    command = [sys.executable, "-B", "-m", "byzflow", *make_arguments()]
    nodes = [subprocess.Popen([*command, "--id", node]) for node in ("server", "0", "1")]
    try:
        if any(node.wait(TIMEOUT) for node in nodes):
            raise RuntimeError("a node failed")
    finally:
        for node in nodes:
            node.kill()
            node.wait()
    for file in (Path("model.safetensors"), *Path().rglob("*.previous")):
        file.unlink()


@program
def server_keeps_the_buffers_of_its_nodes():
    read_output(*make_arguments(), "--id", "server", "--resume")  # all rounds are done, so it only writes the model
    return {name: array for name, array in load_file("model.safetensors").items() if "running" in name}
