"""Runs that began with "auto". Each resumes with the rule of this release, whichever a later one recommends."""

import json
from pathlib import Path

import numpy as np
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.federation import Checkpoint
from byzflow_flower import Robust
from byzflow_lightning import VirtualWorkers

from . import flower_tools, own_loops
from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, read_json, read_output

FILE = """
federation.rounds = 3
nodes = {count = 5, byzantine = 1}
data = {name = "synthetic", features = 4, classes = 2, train = 200, test = 100}
model.name = "softmax"
attack.name = "sign_flip(scale=4)"
aggregation = {aggregator = "auto", f = 1}
"""
GRAPHS = ("star", "complete")


def run(graph, *words):
    settings = f"--set=federation.topology={graph}", f"--set=federation.checkpoint=run_{graph}"
    result = read_json("run", "run.toml", *settings, *words)
    return {"rounds": result["rounds"], "loss": result["metrics"]["loss"]}


def train_federation(graph):
    nodes = own_loops.make_nodes([1.0, 1.5, 2.0, 3.0, -40.0])
    federation = byzflow.Federation(nodes, graph, "auto", f=1, checkpoint=Checkpoint(graph, resume=True))
    federation.train(rounds=2)
    return {"rule": str(federation.aggregator), "w": [node.learner.module.weight.item() for node in nodes]}


def write_sweep(seeds):
    axes = f'[sweep.each]\n"federation.topology" = {json.dumps(GRAPHS)}\n[sweep.mean]\n"federation.seed" = {seeds}\n'
    Path("sweep.toml").write_text(FILE + axes)


def train_workers(epochs, checkpoint=None):
    module = Slope(size=2)
    trainer = make_trainer(max_epochs=epochs, callbacks=[VirtualWorkers(5, 1, "sign_flip", "auto")])
    trainer.fit(module, make_loader(flower_tools.UPDATES * 2, batch_size=5), ckpt_path=checkpoint)
    return trainer, module


class AddsReplies(FedAvg):
    """Its clients send differences, and not weights."""

    def configure_train(self, server_round, arrays, config, grid):
        self.sent = arrays["w"].numpy()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        return flower_tools.make_arrays(w=self.sent + arrays["w"].numpy()), metrics


def train_on_differences(rounds, scale):
    app = ClientApp()

    @app.train()
    def train(message, context):
        update = flower_tools.UPDATES[context.node_config["partition-id"]]
        return flower_tools.reply(message, {"num-examples": 10}, w=scale * np.array(update))

    strategy = Robust(AddsReplies(fraction_evaluate=0.0), "auto", f=1, checkpoint="differences", differences="*")
    first = flower_tools.make_arrays(w=np.array([-10.0, 20.0]))
    result = strategy.start(grid=flower_tools.make_grid(app), initial_arrays=first, num_rounds=rounds)
    return {"rule": str(strategy.operator), "w": result.arrays["w"].numpy()}


def train_audited(folder, rounds, **options):
    options |= {"checkpoint": folder, "keep_checkpoints": True, "audit_file": "audit.jsonl"}
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, **options)
    return {"w": flower_tools.train(strategy, rounds=rounds), "rule": str(strategy.operator)}


def store():
    Path("run.toml").write_text(FILE)
    for graph in GRAPHS:
        run(graph)
        train_federation(graph)
    write_sweep([0])
    read_output("sweep", "sweep.toml", "--on", "thread:", "--jobs", "1")
    train_workers(1)[0].save_checkpoint("workers.ckpt")
    train_on_differences(3, scale=1.0)
    train_audited("first", 4)
    read_output("rewind", "first", "--round", "2", "--to", "second")
    train_audited("second", 4, exclude_nodes=[5])
    for file in Path().rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
        file.unlink()


@program
def star_and_gossip_of_a_file_resume():
    return {graph: run(graph, "--resume", "--set=federation.rounds=6") for graph in GRAPHS}


@program
def star_and_gossip_in_python_resume():
    return {graph: train_federation(graph) for graph in GRAPHS}


@program
def sweep_trains_a_further_seed_with_its_rules():
    write_sweep([0, 1])
    has_stored_runs = "4 runs, 2 done" in read_output("sweep", "sweep.toml", "--check")
    read_output("sweep", "sweep.toml", "--on", "thread:", "--jobs", "1")
    report = json.loads(read_output("report", "sweep.toml", "--metric", "loss", "--format", "json"))
    return {"has stored runs": has_stored_runs, "losses": {cell["row"]: cell["loss"] for cell in report}}


@program
def virtual_workers_resume():
    return {"w": train_workers(2, "workers.ckpt")[1].w}


@program
def flower_remembers_that_replies_are_differences():
    return train_on_differences(4, scale=30.0)  # replies of this size no longer show it


@program
def audit_has_excluded_nodes_and_abandoned_rounds():
    verdict = byzflow.make_verdict("audit.jsonl")
    figures = {"last round": verdict.last_round, "reports the abandoned rounds": "3 to 4" in str(verdict)}
    figures |= train_audited("second", 5, exclude_nodes=[5])
    lines = [json.loads(line) for line in Path("audit.jsonl").read_text().splitlines()]
    return figures | {key: [line.get(key, []) for line in lines] for key in ("set_aside", "abandoned")}
