"""Servers with BatchNorm, sizes, validation and frozen layers, in the calls that version 0.9 documented."""

import json
from pathlib import Path

import numpy as np
import torch
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

import byzflow
from byzflow_flower import Robust

from .flower_tools import make_arrays, make_grid, reply
from .tools import program

SITES = 7
ROUNDS = 4
SIZES = {
    "none": None,
    "equal": [100] * SITES,
    "one large": [3000] + [100] * (SITES - 1),
    "two medium": [190, 190] + [100] * (SITES - 2),
    "three large": [1000] * 3 + [20] * (SITES - 3),
}
START = {
    "w": np.zeros(3, np.float32),
    "scale": np.ones(2, np.float32),
    "bn.running_mean": np.zeros(2, np.float32),
    "bn.running_var": np.ones(2, np.float32),
}
TARGET = {"w": 1.0, "scale": 0.8, "bn.running_mean": 2.0, "bn.running_var": 3.0}


def train_site(model, site, examples=100):
    """Move each array towards its target. Larger sites take more steps, and the last site reverses its update."""
    noise = np.random.default_rng(site).normal(0, 0.05, 3)
    pace = min(0.1 * examples / 100, 0.6) * (-1 if site == SITES - 1 else 1)
    steps = {name: pace * (TARGET[name] + noise[: len(array)] - array) for name, array in model.items()}
    return {name: (model[name] + step).astype(np.float32) for name, step in steps.items()}


def compute_loss(model):
    return sum(float(np.square(np.asarray(model[name]) - target).mean()) for name, target in TARGET.items())


def train_with_server(sizes, **options):
    server = byzflow.RobustServer("auto", sizes=sizes and dict(enumerate(sizes)), **options)
    model = START
    for _ in range(ROUNDS):
        models = {site: train_site(model, site, size) for site, size in enumerate(sizes or SIZES["equal"])}
        model = server.aggregate(models, start=model).value
    return model


def make_sites(sizes):
    app = ClientApp()

    @app.train()
    def train(message, context):
        site = context.node_config["partition-id"]
        model = train_site(read_record(message.content["arrays"]), site, sizes[site])
        return reply(message, {"num-examples": sizes[site]}, **model)

    return make_grid(app, SITES)


def read_record(record):
    return {name: array.numpy() for name, array in record.items()}


def compute_record_loss(record):
    return compute_loss(read_record(record))


def train_with_flower(robust, sizes=None, rounds=ROUNDS):
    return read_record(robust.start(make_sites(sizes or SIZES["equal"]), make_arrays(**START), rounds).arrays)


def make_robust(*arguments, strategy=FedAvg, **options):
    return Robust(strategy(fraction_evaluate=0.0), *arguments, **options)


@program
def own_loop_with_declared_sizes():
    options = {"f=1": {"f": 1}, "f=3": {"f": 3}, "loss": {"server_loss": compute_loss}}
    options["both"] = options["f=1"] | options["loss"]
    return {
        kind: {name: train_with_server(sizes, **options[kind]) for name, sizes in SIZES.items()} for kind in options
    }


@program
def flower_with_declared_or_reported_sizes():
    figures = {}
    for name, sizes in SIZES.items():
        declared = sizes and dict(enumerate(sizes, 1))
        figures[name] = {
            "declared": train_with_flower(make_robust("auto", f=1, sizes=declared), sizes),
            "declared, f=3": train_with_flower(make_robust("auto", f=3, sizes=declared), sizes),
            "reported": train_with_flower(make_robust("auto", f=1, sizes="reported"), sizes),
            "loss": train_with_flower(make_robust("auto", sizes=declared, server_loss=compute_record_loss), sizes),
        }
    return figures


@program
def calls_with_f_or_a_named_aggregator():
    return {
        "f": train_with_flower(make_robust(f=1)),
        "f=0": train_with_flower(make_robust(f=0)),
        "fraction": train_with_flower(make_robust("auto", fraction=0.2)),
        "median": train_with_flower(make_robust("median")),
        "run-config": train_with_flower(Robust.from_run_config(FedAvg(fraction_evaluate=0.0), {"f": 1})),
        "FedAdam": train_with_flower(make_robust("auto", strategy=FedAdam, server_loss=compute_record_loss)),
    }


@program
def loop_over_single_rounds():
    robust = make_robust("auto", f=1)
    arrays = make_arrays(**START)
    for _ in range(ROUNDS):
        arrays = robust.start(make_sites(SIZES["equal"]), arrays, num_rounds=1).arrays
    return read_record(arrays)


@program
def whole_models_in_each_container_and_type():
    def aggregate(convert):
        models = {site: convert(train_site(START, site)) for site in range(SITES)}
        value = byzflow.RobustServer("auto", f=1).aggregate(models, start=convert(START)).value
        return {"type": type(value).__name__, "value": value}

    frozen = {"frozen": np.ones(20_000, np.float32), "mask": np.array([0.0, -np.inf], np.float32)}
    with_frozen = aggregate(lambda model: model | frozen)
    with_frozen["value"]["frozen"] = with_frozen["value"]["frozen"].sum()
    return {
        "list": aggregate(lambda model: list(model.values())),
        "one array": aggregate(lambda model: model["w"]),
        "float16": aggregate(lambda model: {name: torch.tensor(array).half() for name, array in model.items()}),
        "frozen": with_frozen,
    }


@program
def loss_that_loads_into_the_module_of_a_site():
    nets = [torch.nn.Linear(3, 100_000, bias=False) for _ in range(SITES)]
    for site, net in enumerate(nets):
        net.load_state_dict({"weight": torch.tensor(train_site(START, site)["w"]).expand(100_000, 3)})

    def load_and_measure(model):
        nets[0].load_state_dict(model)
        return (nets[0].weight - 1).square().mean().item()

    start = {"weight": torch.zeros(100_000, 3)}
    models = {site: net.state_dict() for site, net in enumerate(nets)}
    outcome = byzflow.RobustServer("auto", server_loss=load_and_measure).aggregate(models, start=start)
    return {"first row": outcome.value["weight"][0], "weights": outcome.weights}


@program
def audits_of_small_runs_have_whole_lines():
    train_with_flower(make_robust("auto", f=1, audit_file="audit.jsonl"), rounds=8)
    train_with_server(None, f=1, audit_file="rounds.jsonl")
    figures = {}
    for name in ("audit.jsonl", "rounds.jsonl"):
        lines = [json.loads(line) for line in Path(name).read_text().splitlines()]
        figures[name] = {
            "formats": [line["format"] for line in lines],
            "keys": dict.fromkeys(lines[-1], True),
            "suspects": list(byzflow.make_verdict(name).suspects),
        }
    return figures
