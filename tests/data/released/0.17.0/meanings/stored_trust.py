"""A trusted node in the audits and states of Flower, `RobustServer` and `byzflow run`."""

import json
from pathlib import Path

import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust, RoundAudit

from .flower_tools import train
from .stored_auto import FILE
from .stored_server import ROUND
from .tools import program, read_json


def train_clients(rounds, **options):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, checkpoint="flower", **options)
    return {"w": train(strategy, rounds=rounds), "trusted": strategy.audit[-1].trusted}


def run(*words):
    return read_json("run", "run.toml", "--set=federation.checkpoint=run", "--set=federation.trusted_nodes=[0]", *words)


def store():
    train_clients(4, trusted_nodes=[5], audit_file="flower.jsonl")
    server = byzflow.RobustServer(f=1, trusted_nodes=["site 5"], audit_file="server.jsonl")
    for _ in range(4):
        server.aggregate(ROUND, start=0)
    torch.save(server.state_dict(), "server.pt")
    Path("run.toml").write_text(FILE)
    run("--set=metrics.file=run.jsonl")
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def audits_have_the_trusted_node():
    last = RoundAudit.of_dict(json.loads(Path("flower.jsonl").read_text().splitlines()[-1]))
    suspects = {name: byzflow.make_verdict(f"{name}.jsonl").suspects for name in ("flower", "server", "run")}
    return {"trusted": last.trusted, "suspects": suspects}


@program
def flower_resumes_with_the_trust_of_its_arguments():
    return {"trusted": train_clients(5, trusted_nodes=[5]), "no longer": train_clients(6)}


@program
def server_resumes_with_the_trust_of_its_arguments():
    values = {}
    for name, nodes in {"trusted": ["site 5"], "no longer": []}.items():
        server = byzflow.RobustServer(f=1, trusted_nodes=nodes)
        server.load_state_dict(torch.load("server.pt", weights_only=True))
        values[name] = server.aggregate(ROUND, start=0).value
    return values


@program
def run_resumes_with_a_trusted_node():
    return {"loss": run("--resume", "--set=federation.rounds=6")["metrics"]["loss"]}
