"""Deployments on tables that a later version splits or screens differently. Only the server has the checkpoint."""

from safetensors.torch import load_file

from .slow_server import make_arguments
from .tools import program, read_output, run_in_forks

RUNS = {
    "people": ("data.person=patient",),
    "columns": ("data.name=batches", "data.person=row", 'data.inputs=["dose"]'),  # the stored columns
    "schema": ("data.person=patient", "data.partition=own", "data.description=schema.toml", "data.name=visits/{}.csv"),
}


def run_nodes(name, rounds):
    common = [*make_arguments(), f"--set=federation.rounds={rounds}"]
    nodes = [["--id=0"], ["--id=1"], ["--id=server", f"--set=federation.checkpoint={name}", "--resume"]]

    def run_node(rank):
        return read_output(*common, *nodes[rank], *(f"--set={setting.format(rank % 2)}" for setting in RUNS[name]))

    run_in_forks(run_node, len(nodes))
    return load_file("model.safetensors")


@program
def workers_rejoin_with_their_split():
    return run_nodes("people", 4)


@program
def workers_rejoin_with_their_columns():
    return run_nodes("columns", 4)


@program
def workers_with_a_schema_file_keep_their_split():
    return run_nodes("schema", 4)
