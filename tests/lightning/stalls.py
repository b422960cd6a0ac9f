"""One training in which a rank stalls: `python stalls.py CASE_AS_JSON`, in the folder for its files.

`run_case` starts it as a user would. The timeouts are long until the step before the stall, so a slow start is none.
"""

import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from torch import nn
from torch.utils.data import DataLoader, Dataset

from byzflow import make_verdict
from byzflow_lightning import AttackedDDP, RankWatch, RobustDDP, RobustDDPStrategy
from byzflow_lightning.ddp.stalls import judge
from tests.core.fault_files import read_faults
from tests.lightning.ranks import make_environment, prepare_forks
from tests.preloaded import LIGHTNING, preloaded_python

RANKS, BATCHES, EPOCHS = 3, 6, 3
STALL_S, DEADLINE_S = 3, 400


@dataclass(frozen=True)
class StallCase:
    """`kind` is hang, pause, stop, kill, gil, error, barrier or slow. `ending` is stall_timeout, group or none."""

    kind: str
    phase: str = "forward"
    rank: int = 1  # -1 for all
    tool: str = "RobustDDP"
    launcher: str = "ddp_fork"
    ending: str = "stall_timeout"
    batch: int = 9  # counted over all epochs; phases of an epoch's end follow it
    accumulation: int = 1
    workers: int = 0
    extra: str = ""  # attacker, diverged, fsdp or stream

    def __str__(self):
        return " ".join(str(value) for name, value in asdict(self).items() if value != getattr(StallCase, name, None))


def read_from_lost_mount():
    time.sleep(DEADLINE_S)


class Samples(Dataset):
    def __init__(self, module, batches):
        self.module = module
        self.x = torch.randn(4 * batches, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.x)

    def __getitems__(self, indices):
        self.module.enter("data", is_before_batch=True)
        return [(self.x[index], int(self.x[index, 0] > 0)) for index in indices]


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return iter(self.loader)


class StallingModule(pl.LightningModule):
    def __init__(self, case=None):
        super().__init__()
        self.case = case
        self.net = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
        self.batch = -1
        self.pauses = 0

    def enter(self, phase, is_before_batch=False):
        case = self.case
        if case is None or phase != case.phase or case.rank not in (-1, self.global_rank):
            return
        if case.kind == "slow":
            time.sleep(0.06)
        elif case.kind == "pause" and self.batch >= case.batch:
            self.pause()
        elif self.batch + is_before_batch == case.batch:
            Path("stalled").touch()
            {
                "hang": read_from_lost_mount,
                "stop": lambda: signal.raise_signal(signal.SIGSTOP),
                "kill": lambda: signal.raise_signal(signal.SIGKILL),
                "gil": lambda: ctypes.PyDLL(None).sleep(DEADLINE_S),
                "error": lambda: {}["caption"],
                "barrier": dist.barrier,
            }[case.kind]()

    def pause(self):
        """Wait for the report. A second pause lasts as long as the first one, until the judge has looked at it."""
        self.pauses += 1
        while self.pauses == 1 and not Path("stalls.txt").exists():
            time.sleep(0.05)
        member = self.get_watch()._member
        number = member.answered
        while self.pauses == 2 and (member.answered == number or member.status.request):
            time.sleep(0.05)

    def get_watch(self):
        owners = [self.trainer.strategy, *self.trainer.callbacks]
        return next(filter(None, (getattr(owner, "_stall_watch", None) for owner in owners)))

    def on_train_batch_start(self, *_):
        self.batch += 1
        case = self.case
        if case is None:
            return
        if self.batch == case.batch - 1 and case.kind != "slow":
            while not self.get_watch()._member.client.replies:
                time.sleep(0.05)
            judge.REPORT_AFTER_S = self.get_watch().judge._next_look_s = STALL_S
            if case.ending == "stall_timeout":
                self.get_watch().judge.stall_timeout = STALL_S
            if case.ending == "group":
                dist.set_timeout(timedelta(seconds=4 * STALL_S))
        if case.extra == "diverged" and self.batch == case.batch - 1 and self.global_rank == 0:
            self.net[0].bias.data += 1

    def training_step(self, batch, index):
        self.enter("forward")
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        loss.register_hook(lambda _: self.enter("backward"))
        return loss

    def on_before_optimizer_step(self, optimizer):
        self.enter("optimizer")

    def on_train_batch_end(self, *_):
        if self.global_rank == 2 and self.case.extra != "fsdp" and self.case.kind != "slow":
            torch.save(dict(self.named_parameters()), f"weights{self.global_step}.pt")
        self.enter("hook")

    def validation_step(self, batch, index):
        self.enter("validation")
        self.log("loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_train_epoch_end(self):
        self.enter("epoch end")

    def on_save_checkpoint(self, checkpoint):
        if threading.current_thread() is threading.main_thread() and not self.trainer.interrupted:
            self.enter("checkpoint")

    def configure_model(self):
        if self.case is not None and self.case.extra == "fsdp":
            torch.distributed.fsdp.fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


def fit(module, ranks, *, accumulation=1, batches=BATCHES, epochs=EPOCHS, checkpoint=None, **options):
    trainer = pl.Trainer(
        accelerator="cpu", devices=ranks, max_epochs=epochs, accumulate_grad_batches=accumulation, logger=False,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0, **options,
    )  # fmt: skip
    case = module.case or StallCase("")
    context = "fork" if case.workers else None
    samples = Samples(module, batches * ranks)
    loader = DataLoader(samples, 4, shuffle=True, num_workers=case.workers, multiprocessing_context=context)
    if case.extra == "stream":
        loader = DataLoader(Stream(DataLoader(Samples(module, batches), 4, shuffle=True)), None)
    trainer.fit(module, loader, DataLoader(Samples(StallingModule(), 2 * ranks), 4), ckpt_path=checkpoint)
    return trainer


class VerdictWriter(pl.Callback):
    def __init__(self, tool):
        self.tool = tool

    def on_exception(self, trainer, *_):
        if dist.is_initialized() and trainer.is_global_zero:
            Path("verdict.json").write_text(json.dumps(make_verdict(self.tool).as_dict()))

    def on_fit_end(self, trainer, module):
        assert not [thread for thread in threading.enumerate() if thread.name.startswith("byzflow")]
        self.on_exception(trainer)


def fit_case(case):
    prepare_forks()
    torch.manual_seed(0)
    if "LOCAL_RANK" not in os.environ:  # a spawned rank needs descriptors, which the preloaded Python does not pass on
        multiprocessing.set_executable(os.environ["REAL_PYTHON"])
    options = {"stall_timeout": DEADLINE_S} if case.ending == "stall_timeout" else {}
    strategy = "ddp" if case.launcher == "torchrun" else case.launcher
    if case.tool == "strategy":
        tool = strategy = RobustDDPStrategy(start_method="fork", **options)
        callbacks = []
    else:
        tool = {"RobustDDP": RobustDDP, "RankWatch": RankWatch}[case.tool](**options)
        callbacks = [tool]
    if case.extra == "fsdp":
        strategy = pl.strategies.ModelParallelStrategy(RANKS, 1, save_distributed_checkpoint=False)
    if case.extra == "attacker":
        callbacks.append(AttackedDDP("ipm(tau=10)", ranks=[0]))
    callbacks += [VerdictWriter(tool), OnExceptionCheckpoint(".")]
    if case.phase == "checkpoint":
        callbacks.append(ModelCheckpoint())
    size = {"batches": 130, "epochs": 1} if case.kind == "slow" else {"epochs": EPOCHS + case.batch // BATCHES - 1}
    fit(StallingModule(case), RANKS, accumulation=case.accumulation, strategy=strategy, callbacks=callbacks, **size)


@dataclass
class Outcome:
    code: int
    output: str
    folder: Path

    def list_lost_ranks(self, ignored=()):
        """Return the ranks with any fault, except for those of the ignored kinds."""
        faults = [fault for file in self.folder.rglob("faults.jsonl") for fault in read_faults(file)]
        return sorted({fault.rank for fault in faults if fault.kind not in ignored})

    def read_verdict(self):
        return json.loads((self.folder / "verdict.json").read_text())


def list_job_processes(folder):
    """Return the processes that run in this folder."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "cwd").readlink() == folder:
                pids.append(int(process.name))
        except OSError:
            continue
    return pids


def run_job(command, folder, **variables):
    """Run a command until its output ends, which it does only when all of its processes have ended."""
    environment = make_environment() | {"REAL_PYTHON": sys.executable} | variables
    try:
        process = subprocess.run(
            command, cwd=folder, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            timeout=DEADLINE_S - 60,
        )  # fmt: skip
    finally:
        for pid in list_job_processes(folder):
            os.kill(pid, signal.SIGKILL)
    (folder / "output.txt").write_text(process.stdout)
    return Outcome(process.returncode, process.stdout, folder)


def run_case(case, folder):
    python = preloaded_python(LIGHTNING)
    command = [python, __file__, json.dumps(asdict(case))]
    if case.launcher == "torchrun":
        options = ["--standalone", "--local-addr=127.0.0.1", "--no-python", f"--nproc-per-node={RANKS}"]
        command = [python, "-m", "torch.distributed.run", *options, *command]
    return run_job(command, folder)


if __name__ == "__main__":
    fit_case(StallCase(**json.loads(sys.argv[1])))
