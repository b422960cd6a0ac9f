"""Verdicts of runs and of their stored files. The wording of the evidence is no figure."""

import json
import pickle
from pathlib import Path

from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow import AttackNode, Federation
from byzflow.federation import Checkpoint
from byzflow_flower import Robust

from . import flower_tools, own_loops
from .tools import program, read_json, read_output

FILE = """
federation.rounds = 6
nodes = {count = 5, byzantine = 1, sizes = [30, 30, 20, 20, 20]}
data = {name = "synthetic", features = 6, classes = 3, train = 200, test = 50}
model.name = "softmax"
aggregation.aggregator = "bounded_mean"
attack.name = "sign_flip(scale=9)"
"""


def read_verdict(verdict):
    fields = verdict if isinstance(verdict, dict) else verdict.as_dict()
    kept = ("first_round", "last_round", "participants", "is_compared", "unit", "suspects")
    findings = sorted([each["participant"], each["kind"]] for each in fields["findings"])
    return {key: fields[key] for key in kept} | {"findings": findings, "training": sorted(fields["training"])}


def train_flower(rounds, **options):
    """Client 1 fails, and client 5 attacks."""
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "bounded_mean", f=1, **options)
    grid = flower_tools.make_grid(flower_tools.make_app([None, *flower_tools.UPDATES[1:]]))
    return strategy, flower_tools.start(strategy, grid, rounds)


def train_for_long(rounds):
    nodes, checkpoint = own_loops.make_nodes(own_loops.TARGETS[:2]), Checkpoint("long", every=51, resume=True)
    federation = Federation(nodes, "star", "mean", checkpoint=checkpoint)
    federation.train(rounds=rounds)
    return federation.history


def store():
    Path("run.toml").write_text(FILE)
    read_output("run", "run.toml", "--set", "metrics.file=rounds.jsonl")
    strategy, _ = train_flower(5, audit_file="audit.jsonl", sizes=dict(enumerate(flower_tools.EXAMPLES, 1)))
    Path("verdict.pickle").write_bytes(pickle.dumps(byzflow.make_verdict(strategy)))
    train_for_long(51)  # so many reports go into a file beside the checkpoint
    for file in Path().rglob("*.previous*"):
        file.unlink()


@program
def flower_names_its_suspects():
    strategy, result = train_flower(5)
    return {
        "verdict": read_verdict(byzflow.make_verdict(strategy)),
        "metric": [metrics["robust-suspects"] for metrics in result.train_metrics_clientapp.values()],
        "audits": [audit.suspects and sorted(audit.suspects) for audit in strategy.audit],
        "is compared with audit=False": byzflow.make_verdict(train_flower(5, audit=False)[0]).is_compared,
    }


@program
def federations_name_their_suspects():
    nodes = [*own_loops.make_nodes((9.0, 10.0, 11.0, 12.0)), AttackNode("sign_flip(scale=9)")]
    history = Federation(nodes, f=1, exchange="gradients").train(rounds=4)
    return {
        "Python": read_verdict(byzflow.make_verdict(history)),
        "reports": [report.suspects and sorted(report.suspects) for report in history],
        "command": read_verdict(read_json("run", "run.toml")["verdict"]),
    }


@program
def stored_files_give_their_verdict():
    files = ("rounds.jsonl", "audit.jsonl")
    return {
        "Python": [read_verdict(byzflow.make_verdict(file)) for file in files],
        "report": [read_verdict(json.loads(read_output("report", file, "--format", "json"))) for file in files],
        "pickle": read_verdict(pickle.loads(Path("verdict.pickle").read_bytes())),
    }


@program
def long_run_resumes_with_all_reports():
    history = train_for_long(1)
    return {
        "rounds": len(history),
        "connected in the first": history[0].connected,
        "has its time": history[0].seconds > 0,
    }
