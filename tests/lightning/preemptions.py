"""A training without an end, for torchrun. It resumes from the checkpoint of its last stop, in the current folder."""

import os
import random
import select
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP
from tests.lightning.conftest import ROOT
from tests.lightning.model import Net, make_blobs
from tests.lightning.ranks import prepare_forks
from tests.ports import LOOPBACK
from tests.preloaded import LIGHTNING, preloaded_python

RANKS, WORKERS = 3, 2
BATCH_SIZE, EPOCH_STEPS = 8, 12
MAX_DELAY_S = 2.0  # some epochs, so that the signal also finds validations, and workers that start or end
DEADLINE_S = 300
CHECKPOINT = "on_exception.ckpt"


class PreemptedNet(Net):
    awaits_stop = False

    def on_train_start(self):
        signal.alarm(DEADLINE_S)
        if self.global_rank == 0:
            Path("resumed").write_text(str(self.global_step))

    def on_train_epoch_start(self):
        """Ask for the stop once the next step is not an epoch's last. A stop gives that step up, and saves nothing."""
        if self.awaits_stop or (self.global_step + 1) % EPOCH_STEPS == 0:
            return
        self.awaits_stop = True
        self.trainer.strategy.barrier()
        with open("groups", "w") as pipe:
            pipe.write(f"{os.getpgid(0)}\n")

    def validation_step(self, batch, index):
        self.log("loss", self.training_step(batch, index))

    def train_dataloader(self):
        data = make_blobs(BATCH_SIZE * EPOCH_STEPS * RANKS)
        return DataLoader(data, BATCH_SIZE, num_workers=WORKERS, multiprocessing_context="fork")

    val_dataloader = train_dataloader

    def configure_optimizers(self):
        assert self.trainer.estimated_stepping_batches  # as for OneCycleLR: the workers start within the setup
        return super().configure_optimizers()


def train_until_stopped():
    prepare_forks()
    if os.getpgid(0) != os.getpid():  # torchrun gives each rank a group, but a preloaded Python is not within it
        os.setsid()
    trainer = pl.Trainer(
        accelerator="cpu", devices=RANKS, strategy="ddp", max_epochs=10_000, num_sanity_val_steps=0, logger=False,
        callbacks=[RobustDDP("auto", f=1), pl.callbacks.OnExceptionCheckpoint(".")],
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(PreemptedNet(norm=True, lr=0.01), ckpt_path="previous.ckpt" if Path("previous.ckpt").exists() else None)


def _read_process_groups(pipe):
    text = b""
    while text.count(b"\n") < RANKS and select.select([pipe], [], [], DEADLINE_S)[0]:
        text += os.read(pipe, 100)
    return [int(group) for group in text.split()]


def launch_and_preempt(folder, delay_s, python=None):
    """Return the steps at the start and in the checkpoint. Another `python` gets its signal from torchrun alone."""
    command = [preloaded_python(LIGHTNING), "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += ["--no-python", f"--nproc-per-node={RANKS}", python or command[0], __file__]
    paths = os.pathsep.join([str(ROOT), str(ROOT / "plugins"), str(ROOT / "strategies")])
    variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": LOOPBACK, "PYTHONPATH": paths}
    os.mkfifo(folder / "groups")
    pipe = os.open(folder / "groups", os.O_RDWR)
    process = subprocess.Popen(
        command, cwd=folder, env=os.environ | variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        groups = _read_process_groups(pipe)
        time.sleep(delay_s)
        if python is None:
            for group in groups:
                with suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGTERM)
    finally:
        process.terminate()
        os.close(pipe)
        (folder / "groups").unlink()
    output = process.communicate(timeout=DEADLINE_S)[0]  # it ends only when all processes have ended
    assert len(groups) == RANKS, output
    assert (folder / CHECKPOINT).exists(), output
    assert "DataLoader worker" not in output, output
    assert "forcefully" not in output, output
    checkpoint = (folder / CHECKPOINT).replace(folder / "previous.ckpt")
    return int((folder / "resumed").read_text()), torch.load(checkpoint, weights_only=False)["global_step"]


def check_resumes_after_preemptions(folder, count, python=None):
    """Stop a training at `count` random moments. One more run shows that the last checkpoint resumes too."""
    generator, saved = random.Random(0), 0
    for _ in range(count + 1):
        resumed, step = launch_and_preempt(folder, generator.uniform(0, MAX_DELAY_S), python)
        print(f"resumed at step {resumed}, and saved step {step}", file=sys.stderr)
        assert step > resumed == saved
        saved = step


if __name__ == "__main__":
    train_until_stopped()
