"""A callback that was pickled after `fit`, and a fault log with a `common failure` of all ranks."""

import pickle
from pathlib import Path

import torch

import byzflow
from byzflow_lightning import RobustDDP, RobustReducer

from .lightning_tools import Slope, make_loader, make_trainer
from .slow_ranks import GRADIENTS, fit
from .tools import program, read_json, run_on_ranks


def save_used_callback(rank):
    callback = RobustDDP("auto", f=1, audit_file="callback.jsonl")
    fit(Slope(), callback, [1.0, 3.0, torch.nan][rank])
    if rank == 0:
        Path("callback.pickle").write_bytes(pickle.dumps(callback))
        torch.save(callback, "callback.pt")


def fail_in_turn(rank):
    """Each rank has NaN in every third step, as with fully masked batches."""
    callback = RobustDDP("auto", f=1, audit_file="common.jsonl")
    trainer = make_trainer(max_epochs=1, callbacks=[callback], strategy="ddp", devices=3, use_distributed_sampler=False)
    trainer.fit(Slope(), make_loader([torch.nan if step % 3 == rank else 1.0 for step in range(18)]))


def store():
    run_on_ranks(save_used_callback)
    run_on_ranks(fail_in_turn)
    assert '"kind":"common failure"' in Path("common.jsonl").read_text()


@program
def callback_keeps_its_verdict_and_audit():
    with torch.serialization.safe_globals([RobustDDP, RobustReducer]):
        callbacks = {"torch": torch.load("callback.pt", weights_only=True)}
    callbacks["pickle"] = pickle.loads(Path("callback.pickle").read_bytes())
    return {
        loader: {"suspects": byzflow.make_verdict(callback).suspects, "rejected": callback.reducer.audit.rejected}
        for loader, callback in callbacks.items()
    }


@program
def callback_protects_another_fit():
    def train_with_callback(rank):
        callback = pickle.loads(Path("callback.pickle").read_bytes())
        return fit(Slope(size=2), callback, GRADIENTS[rank]) | {"rule": str(callback.reducer.aggregator)}

    return {"ranks": run_on_ranks(train_with_callback)}


@program
def common_failure_withdraws_the_suspicion():
    faults = [(fault["rank"], fault["kind"]) for fault in read_json("audit", "common.jsonl")["faults"]]
    return {"suspects": byzflow.make_verdict("common.jsonl").suspects, "faults": faults}
