"""The checkpoint of a gossip peer that excludes a neighbour."""

import shutil
from pathlib import Path

from safetensors.torch import load_file

from .tools import program, read_output, reserve_port, run_in_forks

PEERS = 4
FILE = """
federation = {topology = "complete", rounds = 12, quorum = 3, patience = 600, deadline = 600, checkpoint = "saved"}
nodes = {count = 4, byzantine = 1}
attack = {name = "sign_flip", knowledge = "own"}
data = {name = "synthetic", features = 4, classes = 2, train = 256, test = 32}
model = {name = "softmax", file = "model.safetensors"}
aggregation = {aggregator = "auto", f = 1}
"""


def make_arguments():
    words = ["node", "peers.toml"]
    for peer in range(PEERS):
        port = reserve_port()
        words.append(f'--set=nodes.addresses.{peer}={{host="127.0.0.1", bind_host="127.0.0.1", port={port}}}')
    return words


def store():
    Path("peers.toml").write_text(FILE)
    words = make_arguments()
    run_in_forks(lambda peer: read_output(*words, f"--id={peer}"), PEERS)
    for folder in Path("saved").glob("node-[!0]"):
        shutil.rmtree(folder)
    for file in (*Path().glob("model*"), *Path().rglob("*.previous")):
        file.unlink()


@program
def peer_resumes_with_its_model():
    read_output(*make_arguments(), "--id=0", "--resume")  # all rounds are done, so it only writes the model
    return load_file("model-0.safetensors")
