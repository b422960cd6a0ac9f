"""Deployments on tables that a later version splits or screens differently. Only the server has the checkpoint."""

from pathlib import Path

from safetensors.torch import load_file

from .slow_server import make_arguments
from .stored_fits import MATERIALS, write_sites, write_visits
from .tools import program, read_output, run_in_forks

FILE = """
federation = {quorum = 2, patience = 60, deadline = 60}
nodes.count = 2
data = {name = "visits", label = "ill", partition = "column:file"}
model = {name = "softmax", file = "model.safetensors"}
server = {host = "127.0.0.1", bind_host = "127.0.0.1"}
"""
RUNS = {
    "people": ("data.person=patient",),
    "columns": ("data.name=batches",),
    "schema": ("data.person=patient", "data.partition=own", "data.description=schema.toml", "data.name=visits/{}.csv"),
}


def run_nodes(name, rounds):
    common = [*make_arguments(), f"--set=federation.rounds={rounds}"]
    nodes = [["--id=0"], ["--id=1"], ["--id=server", f"--set=federation.checkpoint={name}", "--resume"]]

    def run_node(rank):
        return read_output(*common, *nodes[rank], *(f"--set={setting.format(rank % 2)}" for setting in RUNS[name]))

    run_in_forks(run_node, len(nodes))
    return load_file("model.safetensors")


def store():
    write_visits(2)
    write_sites("batches", 2, "material", lambda k: MATERIALS[k % len(MATERIALS)])
    Path("star.toml").write_text(FILE)
    sites = "visits/0.csv", "visits/1.csv", "--set=data.partition=own", "--set=data.person=patient"
    read_output("describe", "star.toml", *sites, "-o", "schema.toml")
    for name in RUNS:
        run_nodes(name, 2)
        Path("model.safetensors").unlink()
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def workers_rejoin_with_their_split():
    return run_nodes("people", 4)


@program
def workers_rejoin_with_their_columns():
    return run_nodes("columns", 4)


@program
def workers_with_a_schema_file_keep_their_split():
    return run_nodes("schema", 4)
