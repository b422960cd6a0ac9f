"""Audits with a wrong `server_loss` and the clients' own evaluations, and the state of `harm_tolerance`."""

import json
from pathlib import Path

import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust, RoundAudit

from .flower_tools import make_app, make_grid, train
from .stored_server import ROUND
from .tools import program

RULE = "vetted_mean"
TARGETS = torch.tensor([(2.0, 2.1), (2.2, 1.8), (1.7, 2.0), (2.1, 2.3), (2.6, 2.5)])


def converge(rounds, stored=None, rule=RULE, f=1):
    """The last sender does a small harm. Its allowance depends on the loss of the first round."""
    model = torch.zeros(2) if stored is None else stored["model"]
    server = byzflow.RobustServer(rule, f, server_loss=lambda step: 1 + (model + step - 2).square().sum())
    if stored is not None:
        server.load_state_dict(stored["server"])
    for _ in range(rounds):
        model += server.aggregate(dict(enumerate(0.5 * (TARGETS - model))), start=0).value
    return {"model": model, "server": server.state_dict()}


def store():
    torch.save(converge(6), "converged.pt")
    torch.save(converge(6, rule="auto", f=None), "any_minority.pt")
    strategy = Robust(FedAvg(), "auto", f=1, server_loss=lambda arrays: 0.7, audit_file="flower.jsonl")
    train(strategy, make_grid(make_app(accuracies=[0.9, 0.8, 0.85, 0.1, 0.9])), rounds=3)
    server = byzflow.RobustServer(f=1, server_loss=lambda step: 0.7, audit_file="server.jsonl")
    for _ in range(3):
        server.aggregate(ROUND, start=0)
    server = byzflow.RobustServer("screened_mean", f=1, audit_file="exceeded.jsonl")
    for _ in range(3):
        server.aggregate(dict(enumerate(TARGETS)) | {0: -50 * TARGETS[0], 1: -50 * TARGETS[1]}, start=0)


@program
def server_without_f_resumes():
    return {"model": converge(6, torch.load("any_minority.pt", weights_only=True), "auto", None)["model"]}


@program
def server_resumes_with_its_allowance():
    return {"model": converge(6, torch.load("converged.pt", weights_only=True))["model"]}


@program
def audits_report_the_wrong_loss():
    return {name: "validation" in byzflow.make_verdict(f"{name}.jsonl").training for name in ("flower", "server")}


@program
def audit_has_the_self_reported_evaluations():
    last = RoundAudit.of_dict(json.loads(Path("flower.jsonl").read_text().splitlines()[-1]))
    findings = byzflow.make_verdict("flower.jsonl").findings
    served_badly = [finding.participant for finding in findings if finding.kind == "served badly"]
    return {"reports": last.self_reported, "medians": last.self_reported_medians, "served badly": served_badly}


@program
def audit_reports_more_suspects_than_f():
    return {"has failed": "protection" in byzflow.make_verdict("exceeded.jsonl").training}
