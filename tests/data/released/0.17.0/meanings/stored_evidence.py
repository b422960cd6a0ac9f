"""The evidence with which "auto" excludes participants, in checkpoints, audits and ledgers."""

import json
from pathlib import Path

from flwr.serverapp.strategy import FedAvg

from byzflow.ledger import read_entries
from byzflow_flower import Robust, RoundAudit
from byzflow_lightning import VirtualWorkers

from . import flower_tools
from .lightning_tools import Slope, make_loader, make_trainer
from .stored_auto import FILE
from .tools import program, read_json, read_output

RUNS = {"validated": "data.server_share=0.2", "recorded": "federation.ledger=ledger"}


def run(name, *words):
    return read_json("run", "run.toml", f"--set={RUNS[name]}", f"--set=federation.checkpoint={name}", *words)


def train_clients(rounds, clients):
    options = {"checkpoint": "flower", "keep_checkpoints": True, "audit_file": "audit.jsonl", "exclude_nodes": [9]}
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, **options)
    model = flower_tools.train(strategy, flower_tools.make_grid(clients=clients), rounds)
    return {"w": model, "weights": strategy.audit[-1].weights}


def train_workers(epochs, checkpoint=None):
    module = Slope(size=2)
    workers = VirtualWorkers(5, 1, "sign_flip", "auto", momentum=0.5)
    trainer = make_trainer(max_epochs=epochs, callbacks=[workers])
    trainer.fit(module, make_loader(flower_tools.UPDATES * 2, batch_size=5), ckpt_path=checkpoint)
    return trainer, module


def store():
    Path("run.toml").write_text(FILE)
    for name in RUNS:
        run(name)
    train_clients(2, clients=4)
    train_clients(8, clients=5)  # the attacker joins
    train_workers(1)[0].save_checkpoint("workers.ckpt")
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def run_with_validation_data_resumes():
    return {"loss": run("validated", "--resume", "--set=federation.rounds=6")["metrics"]["loss"]}


@program
def attacker_stays_excluded():
    return train_clients(9, clients=5)


@program
def checkpoint_knows_its_suspects_without_the_audit():
    Path("audit.jsonl").unlink()
    output = read_output("rewind", "flower", "--round", "2")
    return {"excludes both": "exclude_nodes=[9, 5]" in output}


@program
def audit_has_joined_and_unmatched_nodes():
    audits = [RoundAudit.of_dict(json.loads(line)) for line in Path("audit.jsonl").read_text().splitlines()]
    return {"joined": [audit.joined for audit in audits], "unmatched": audits[-1].unmatched_exclusions}


@program
def ledger_holds_the_evidence():
    """Only the same processor family could verify its bits."""
    return {"extras": [sorted(entry.extras) for entry in read_entries("ledger/server.jsonl")]}


@program
def virtual_workers_keep_their_momenta():
    return {"w": train_workers(2, "workers.ckpt")[1].w}
