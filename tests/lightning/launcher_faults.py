"""One training on three ranks, with a fault on one of them: `python launcher_faults.py FOLDER CASE_AS_JSON`.

`launch_fault_case` starts it as a user would, and says how it ended.
Each rank ends itself at a deadline, so none is left over.
"""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from dataclasses import asdict, dataclass, replace
from enum import IntEnum
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch import nn
from torch.utils.data import DataLoader

from byzflow import make_verdict
from byzflow_lightning import RobustDDP
from tests.lightning.conftest import ROOT
from tests.lightning.model import CLASSES, FEATURES, make_blobs
from tests.lightning.ranks import prepare_forks
from tests.ports import LOOPBACK, choose_lightning_port
from tests.preloaded import LIGHTNING, preloaded_python

RANKS, BATCHES, EPOCHS = 3, 8, 2
ERROR_TEXT = "caption 17 is empty"
ROBUST_DEADLINE_S, PLAIN_DEADLINE_S = 120, 15  # after the fault; plain DDP hangs in some cases
START_DEADLINE_S = 600


@dataclass(frozen=True)
class FaultCase:
    launcher: str  # ddp, ddp_spawn, ddp_fork or torchrun
    fault: str  # NaN, error, dead rank or SIGTERM
    workers: int = 0
    communicates: bool = False
    precision: str = "32-true"
    accumulation: int = 1
    is_robust: bool = True

    def __str__(self):
        options = [self.launcher, self.fault, f"{self.workers} workers", self.precision, f"{self.accumulation} passes"]
        return ", ".join([*options, "all_gather" if self.communicates else "local"])


class FaultOutcome(IntEnum):
    """From the worst to the best."""

    HANGS = 0
    LOSES_WORK = 1  # a model with NaN, no checkpoint after SIGTERM, or an end that hides its cause
    ENDS_CLEANLY = 2  # with the rank's own error, with a failure's exit code for a dead rank, or with a checkpoint
    TRAINS_ON = 3


def signal_all_processes(number):
    """Signal this rank and its loader's workers as a scheduler does. A worker would obey its own parent."""
    pids = [os.getpid(), *(worker.pid for worker in multiprocessing.active_children())]
    subprocess.run(["sh", "-c", f"kill -{int(number)} {' '.join(map(str, pids))}"], check=True)


class FaultyModule(pl.LightningModule):
    def __init__(self, case, folder):
        super().__init__()
        self.case, self.folder = case, folder
        self.net = nn.Sequential(nn.Linear(FEATURES, 16), nn.ReLU(), nn.Linear(16, CLASSES))

    def training_step(self, batch, index):
        x, y = batch
        if (self.current_epoch, index) == (0, 2):  # all ranks pass this step, and may hang in the next
            signal.alarm(ROBUST_DEADLINE_S if self.case.is_robust else PLAIN_DEADLINE_S)
            (self.folder / "armed").touch()
        if (self.current_epoch, index) == (0, 4):
            x = self.inject_fault(x)
        scores = self.net(x)
        loss = nn.functional.cross_entropy(scores, y)
        if self.case.communicates:
            loss = loss + 0.01 * self.all_gather(scores.float(), sync_grads=True).square().mean()
        return loss

    def inject_fault(self, x):
        if self.case.fault == "SIGTERM":
            signal_all_processes(signal.SIGTERM)
        if self.global_rank != 1:
            return x
        if self.case.fault == "error":
            raise ValueError(ERROR_TEXT)
        if self.case.fault == "dead rank":
            signal.raise_signal(signal.SIGKILL)
        return x * torch.nan if self.case.fault == "NaN" else x

    def on_train_end(self):
        if all(parameter.isfinite().all() for parameter in self.parameters()):
            (self.folder / f"trained{self.global_rank}").touch()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit_with_fault(case, folder):
    prepare_forks()
    if "LOCAL_RANK" not in os.environ:  # a spawned rank needs descriptors, which the preloaded Python does not pass on
        multiprocessing.set_executable(os.environ["REAL_PYTHON"])
    callbacks = [RobustDDP(f=1)] if case.is_robust else []
    if case.fault == "SIGTERM":
        callbacks.append(pl.callbacks.OnExceptionCheckpoint(folder))
    trainer = pl.Trainer(
        accelerator="cpu", devices=RANKS, strategy="ddp" if case.launcher == "torchrun" else case.launcher,
        precision=case.precision, accumulate_grad_batches=case.accumulation, max_epochs=EPOCHS, callbacks=callbacks,
        default_root_dir=folder, logger=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    context = "fork" if case.workers else None
    loader = DataLoader(make_blobs(4 * BATCHES * RANKS), 4, num_workers=case.workers, multiprocessing_context=context)
    trainer.fit(FaultyModule(case, folder), loader)
    if case.is_robust and trainer.is_global_zero:  # also in a main process that has spawned the ranks
        print(f"the program got: {make_verdict(callbacks[0]).suspects}")


def launch_fault_case(case, folder, *, is_robust):
    """Return the outcome and the output. The output ends only when all processes have ended."""
    folder.mkdir()
    python = preloaded_python(LIGHTNING)
    command = arguments = [__file__, str(folder), json.dumps(asdict(replace(case, is_robust=is_robust)))]
    if case.launcher == "torchrun":
        command = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--no-python"]
        command += [f"--nproc-per-node={RANKS}", python, *arguments]
    paths = os.pathsep.join([str(ROOT), str(ROOT / "plugins"), str(ROOT / "strategies")])
    variables = {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": LOOPBACK,
        "PYTHONPATH": paths,
        "REAL_PYTHON": sys.executable,
    }
    variables |= choose_lightning_port()
    process = subprocess.Popen(
        [python, *command], cwd=folder, env=os.environ | variables, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    deadline_s = ROBUST_DEADLINE_S if is_robust else PLAIN_DEADLINE_S
    output, is_late = _read_output(process, folder / "armed", deadline_s)
    assert (folder / "armed").exists(), output
    if is_late:
        return FaultOutcome.HANGS, output
    return _classify_outcome(case, folder, process.returncode, output), output


def _read_output(process, armed, deadline_s):
    """Return the output, and whether the processes outlived the deadline, which counts from the file `armed`."""
    deadline = time.time() + START_DEADLINE_S
    while time.time() < deadline:
        try:
            output = process.communicate(timeout=1)[0]
        except subprocess.TimeoutExpired:
            if armed.exists():
                deadline = armed.stat().st_mtime + deadline_s - 2  # before the first rank ends itself
        else:
            return output, False
    process.kill()
    return process.communicate(timeout=START_DEADLINE_S)[0], True


def _classify_outcome(case, folder, code, output):
    if code == 0 and len(list(folder.glob("trained?"))) == RANKS:
        return FaultOutcome.TRAINS_ON
    is_clean = {
        "NaN": False,
        "error": code != 0 and ERROR_TEXT in output and "INTERNAL ASSERT" not in output,
        "dead rank": code != 0 and "INTERNAL ASSERT" not in output,
        "SIGTERM": (folder / "on_exception.ckpt").exists() and "DataLoader worker" not in output,
    }
    return FaultOutcome.ENDS_CLEANLY if is_clean[case.fault] else FaultOutcome.LOSES_WORK


def check_fault_outcome(case, folder, *, runs_baseline=True):
    """Assert the outcome that the manual promises, and that it is no worse than plain DDP's. Return the output."""
    robust, output = launch_fault_case(case, folder / "robust", is_robust=True)
    trains_on = case.fault == "NaN" or (case.fault == "error" and not case.communicates)
    assert robust == (FaultOutcome.TRAINS_ON if trains_on else FaultOutcome.ENDS_CLEANLY), output[-6000:]
    if trains_on:
        # all_gather takes a NaN into each rank's loss, but only into this rank's gradient
        assert "the program got: ['rank 1 (" in output, output[-6000:]
    if runs_baseline and not trains_on:  # no outcome is better than that
        plain, _ = launch_fault_case(case, folder / "plain", is_robust=False)
        print(f"{case}: plain DDP {plain.name}, RobustDDP {robust.name}")
        assert robust >= plain
    return output


if __name__ == "__main__":
    fit_with_fault(FaultCase(**json.loads(sys.argv[2])), Path(sys.argv[1]))
