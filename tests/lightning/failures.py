"""Run by three ranks: steps that most or all ranks miss, and copies of callbacks that have trained."""

import copy
import io
import json
import pickle
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from byzflow import ByzflowError, make_verdict
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer, VirtualWorkers
from tests.lightning.ordinary_runs import ScaledLossNet
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    make_float16_options,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import gather_full_tensors

SETUPS = ("after", "overlap", "loss scale", "FSDP")
DIVERGENCE = ["", "1", "1", "1", "", "01", "2", "012", "12", "012"]  # the failing ranks of each step


class NetWithFailingRanks(ScaledLossNet):
    """`failure` is a factor of the loss, None to return no loss, or an error."""

    def __init__(self, pattern, failure=torch.nan):
        super().__init__({}, len(pattern))
        self.pattern = pattern
        self.failure = failure

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        if str(get_rank()) not in self.pattern[index]:
            return loss
        if self.failure is ValueError:
            raise ValueError(f"invalid logits on rank {get_rank()}")
        return None if self.failure is None else self.failure * loss


def train_with_one_usable_gradient(way):
    """In the second of three steps, only rank 0 has a usable gradient."""
    wrap = fully_shard if way == "FSDP" else DistributedDataParallel
    model = wrap(nn.Linear(6, 6))
    reducer = RobustReducer("auto", f=1, exchangeable=True)
    reducer.attach(model, overlap=way == "overlap")
    optimizer = torch.optim.AdamW(model.parameters())
    scaler = torch.amp.GradScaler("cpu", 8.0, enabled=way == "loss scale")
    moved = []
    for step in range(3):
        before = gather_full_tensors(next(model.parameters()))
        optimizer.zero_grad()
        reducer.has_usable_gradient = step != 1 or get_rank() == 0
        scaler.scale(model(torch.ones(6)).sum()).backward()
        if way == "loss scale":
            reducer.reduce(optimizer)
        scaler.step(optimizer)
        scaler.update()
        moved.append(not torch.equal(before, gather_full_tensors(next(model.parameters()))))
    record = reducer.record
    return {"moved": moved, "skipped": record.skipped, "rejected": record.rejected, "scale": scaler.get_scale()}


def fit_with_failure_pattern(pattern, failure=torch.nan, watches=False, **options):
    file = Path(make_shared_folder(), "faults.jsonl")
    robust = RobustDDP("auto", f=1, max_errors=4, audit_file=file)
    callbacks = [robust, RankWatch()] if watches else [robust]
    ending = ""
    try:
        fit_on_ranks(build_seeded(lambda: NetWithFailingRanks(pattern, failure)), {}, options, *callbacks)
    except (ByzflowError, ValueError) as error:
        ending = str(error)
    if get_rank():
        return None
    verdict = make_verdict(robust)
    return {
        "ending": ending,
        "findings": [f"{finding.kind} {finding.participant[:6]}" for finding in verdict.findings],
        "text": str(verdict),
        "suspects in the file": len(make_verdict(file).suspects) if file.exists() else 0,
        "suspects in the logger": len(robust.reducer.fault_log.training.suspects),
    }


def fit_with_each_failure_pattern():
    return {
        "divergence": fit_with_failure_pattern(DIVERGENCE),
        "watched divergence": fit_with_failure_pattern(DIVERGENCE, watches=True),
        "divergence without a majority": fit_with_failure_pattern(["1", "1", "1", "1", "0", "2", "0", "2"]),
        "divergence that raises": fit_with_failure_pattern(DIVERGENCE, ValueError),
        "broken, then divergence": fit_with_failure_pattern(["1"] * 12 + ["012"] * 4),
        "divergence, then broken": fit_with_failure_pattern(["1", "012", "012"] + ["1"] * 12),
        "one joint step": fit_with_failure_pattern(["1", "", "012", ""]),
        "two broken": fit_with_failure_pattern(["12"] * 6),
        "two without a loss": fit_with_failure_pattern(["12"] * 6 + [""] * 10, None),
        "two without a loss, scaled": fit_with_failure_pattern(["12", ""], None, **make_float16_options()),
        "two errors": fit_with_failure_pattern(["12", ""], ValueError),
    }


def accumulate_with_missing_losses():
    def fit_with_accumulation(pattern, failure):
        module = build_seeded(lambda: NetWithFailingRanks(pattern, failure))
        robust = RobustDDP("mean")
        fit_on_ranks(module, {}, {"accumulate_grad_batches": 3}, robust)
        return flatten_parameters(module).tolist(), robust.reducer.record.rejected

    pattern = ["01", "1", "2", "", "0", ""]
    return {
        "is as zero": fit_with_accumulation(pattern, None) == fit_with_accumulation(pattern, 0.0),
        "rejected": fit_with_accumulation(["", "", "", "1", "1", "1"], None)[1],
    }


def fit_static_graph_with_accumulation(*callbacks):
    """Return how the run ends. Its first backward pass fails on all ranks, unless torch has learned to do that."""
    try:
        fit_on_ranks(NetWithFailingRanks([""] * 4), {"static_graph": True}, {"accumulate_grad_batches": 2}, *callbacks)
    except RuntimeError as error:
        return str(error)[:40]
    return "trained"


class CallbackCopyingNet(NetWithFailingRanks):
    """Copies its callbacks in each step, as a checkpoint does if they are among the hyperparameters."""

    def on_train_batch_end(self, *_):
        if get_rank() == 0:
            pickle.dumps(copy.deepcopy(self.trainer.callbacks))


def fit_with_copied_callbacks():
    robust = RobustDDP("auto", f=1, replay_every=2)
    watch = RankWatch(every=1)
    trainer = pickle.loads(pickle.dumps(fit_on_ranks(CallbackCopyingNet(["1"] * 3), {}, {}, robust, watch)))
    file = io.BytesIO()
    torch.save([robust, watch], file)
    with torch.serialization.safe_globals([RobustDDP, RobustReducer, RankWatch]):
        robust_copy, watch_copy = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    report = {
        "verdicts": [make_verdict(robust_copy), make_verdict(watch_copy)]
        == [make_verdict(robust), make_verdict(watch)],
        "trainer": trainer.strategy.reducer is trainer.callbacks[0].reducer,
        "record": robust_copy.reducer.record == robust.reducer.record,
        "audit": robust_copy.reducer.audit == robust.reducer.audit,
        "suspects": list(watch_copy.suspects()) == [1],
    }
    module = CallbackCopyingNet(["2"] * 3)
    fit_on_ranks(module, {}, {}, robust_copy)
    fit_on_ranks(CallbackCopyingNet(["2"]), {}, {}, watch_copy)
    text = str(make_verdict(robust_copy))
    report["protects"] = bool(flatten_parameters(module).isfinite().all())
    report["new verdict"] = "rank 2" in text and "rank 1" not in text and "replays compared" in text
    report["watches"] = list(watch_copy.suspects()) == [2]
    workers = VirtualWorkers(n=4, f=1, attack="sign_flip", aggregator="auto")
    modules = [build_seeded(lambda: CallbackCopyingNet([""] * 2)) for _ in range(2)]
    fit_on_ranks(modules[0], {}, {}, workers)
    fit_on_ranks(modules[1], {}, {}, pickle.loads(pickle.dumps(workers)))
    report["workers"] = torch.equal(*map(flatten_parameters, modules))
    return report


def main(arguments):
    silence_logs()
    torch.manual_seed(0)
    reports = {way: train_with_one_usable_gradient(way) for way in SETUPS}
    reports |= {
        "None": accumulate_with_missing_losses(),
        "static graph": [fit_static_graph_with_accumulation(), fit_static_graph_with_accumulation(RobustDDP())],
        "copies": fit_with_copied_callbacks(),
    } | fit_with_each_failure_pattern()
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
