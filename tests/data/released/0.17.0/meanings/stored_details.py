"""Parts of stored files that only some runs write. Each program gives other figures if its part is lost."""

import asyncio
import csv
import io
import math
from pathlib import Path
from unittest import mock

import torch
from flwr.serverapp.strategy import FedAvg
from safetensors.torch import load_file

import byzflow
from byzflow import Federation, LearnerNode
from byzflow.errors import NotWritten
from byzflow.federation import Checkpoint
from byzflow_flower import Robust

from . import flower_tools
from .tools import program, read_json, read_output

FILE = """
nodes.count = 4
data = {name = "table.csv", partition = "column:site", label = "stage", person = "row"}
model = {name = "linear", keep = "last", file = "rare.safetensors"}
aggregation.f = 1
federation = {rounds = 3, checkpoint = "solver"}
"""
X = torch.linspace(-1, 2, 16)[:, None]


def make_row(k):
    """Two rows have a class of their own."""
    dose = math.sin(1.7 * k)
    stage = {7: "relapse", 30: "unclear"}.get(k, "late" if dose + math.sin(5.3 * k) > 0 else "early")
    return f"{'abcd'[k % 4]},{dose:.3f},{stage}\n"


def make_federation(checkpoint):
    """The loss falls in each round, so each round is the best one so far."""
    module, data = torch.nn.Linear(1, 2), (X, (X[:, 0] > 0).long())
    for parameter in module.parameters():
        torch.nn.init.zeros_(parameter)
    node = LearnerNode(module, data, lr=0.1, batch_size=16, test=data)
    return Federation([node], "star", "mean", checkpoint=checkpoint)


def make_best_checkpoint():
    return Checkpoint("full_disk", resume=True, model="best.safetensors", best="loss")


def store_outdated_model():
    """The model's file keeps round 1, although the checkpoint has two better rounds."""
    make_federation(make_best_checkpoint()).train(rounds=1)
    with mock.patch("byzflow.federation.runtime.model_slot.save_model", side_effect=NotWritten("no space")):
        try:
            make_federation(make_best_checkpoint()).train(rounds=2)
        except NotWritten:
            return
    raise RuntimeError("the model was written")


def store_departure():
    """Client 5 is gone from round 3 on."""
    grid, strategy = flower_tools.make_grid(), FedAvg(fraction_evaluate=0.0)
    robust = Robust(strategy, "median", f=1, audit_file="audit.jsonl")
    nodes = list(grid.get_node_ids())

    def drop_client(server_round, arrays):
        if server_round == 2:
            nodes.remove(5)

    with mock.patch.object(grid, "get_node_ids", side_effect=nodes.copy):
        arrays = flower_tools.make_arrays(w=[0.0, 0.0])
        robust.start(grid=grid, initial_arrays=arrays, num_rounds=4, evaluate_fn=drop_client)


def store():
    Path("table.csv").write_text("".join(["site,dose,stage\n", *map(make_row, range(120))]))
    Path("run.toml").write_text(FILE)
    read_output("run", "run.toml")
    store_outdated_model()
    store_departure()
    make_federation(Checkpoint("long", every=51)).train(rounds=51)
    for file in Path().rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
        file.unlink()


@program
def model_has_a_class_for_rare_ones():
    Path("new.csv").write_text("dose\n0.5\n")
    (row,) = csv.DictReader(io.StringIO(read_output("predict", "rare.safetensors", "new.csv")))
    return {name: float(value) for name, value in row.items() if name.startswith("probability")}


@program
def short_steps_resume_with_their_momentum():
    result = read_json("run", "run.toml", "--resume", "--set", "federation.rounds=5")
    return {"rounds": result["rounds"], "coefficients": result["coefficients"]}


@program
def outdated_model_is_not_handed_out():
    async def save_model():
        async with make_federation(make_best_checkpoint()) as federation:
            await federation.save_model()

    asyncio.run(save_model())
    return {file.name: load_file(file)["weight"] for file in sorted(Path().glob("best*.safetensors"))}


@program
def audit_names_the_client_that_left():
    findings = byzflow.make_verdict("audit.jsonl").as_dict()["findings"]
    return {"findings": sorted([each["participant"], each["kind"]] for each in findings)}


@program
def history_keeps_its_metrics():
    federation = make_federation(Checkpoint("long", every=51, resume=True))
    federation.train(rounds=1)
    losses = federation.history.metric("loss")
    return {"rounds with a loss": len(losses), "each tenth": losses[::10]}
