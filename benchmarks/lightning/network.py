"""Measure a Trainer's step between two machines, beside plain DDP: `python -m benchmarks.lightning.network`.

The machines are network namespaces with half of the ranks each. A bridge joins them directly, or `wirefilter` delays
the packets in each direction. It also takes CPU time, and makes TCP repeat packets, so compare with a delay of 0 too.
This needs root on Linux, and Debian's iproute2, vde-switch and vde-wirefilter.
"""

import argparse
import ctypes
import json
import logging
import os
import statistics
import subprocess
import tempfile
import time
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks.lightning.ddp_rank import sent
from benchmarks.lightning.host_time import RESNET_WIDTHS, Norms
from byzflow_lightning import RobustDDP

MODELS = {"no BatchNorm": [], "ResNet-50's BatchNorm": RESNET_WIDTHS}
WIDTH = 1024  # of a further layer, for 70,000 parameters in all
COUNTED_STEP = 4  # DDP has rebuilt its buckets by then
FIRST_TIMED_STEP = 6
DIRECT = "direct"
COLUMNS = ("calls", "kB a rank", "kB a machine", "step ms")


class Model(LightningModule):
    def __init__(self, widths: list[int]) -> None:
        super().__init__()
        self.norms = Norms(widths)
        self.layer = nn.Linear(64, WIDTH)

    def training_step(self, x: Tensor) -> Tensor:
        loss: Tensor = self.norms(x) + self.layer(x).square().mean()
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.01)


class StepMeter(Callback):
    """Counts the collective calls of one step, and then the time and the bytes of the next ones."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._profile = torch.profiler.profile()
        self._starts: list[float] = []
        self._bytes: list[Tensor] = []

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        step = trainer.global_step
        if trainer.is_global_zero and step == COUNTED_STEP:
            self._profile.start()
        if trainer.is_global_zero and step == COUNTED_STEP + 1:
            self._profile.stop()
        if step in (FIRST_TIMED_STEP, FIRST_TIMED_STEP + self._steps):
            self._bytes.append(torch.tensor([sent(), count_machine_bytes()]))
        self._starts.append(time.perf_counter())

    def list_figures(self) -> list[float]:
        calls = sum(event.name.startswith("c10d::") for event in self._profile.events())
        kilobytes = (self._bytes[1] - self._bytes[0]) / self._steps / 1e3
        seconds = torch.tensor(self._starts[FIRST_TIMED_STEP:], dtype=torch.float64).diff()
        return [calls, *kilobytes.tolist(), 1e3 * statistics.median(seconds.tolist())]


def count_machine_bytes() -> int:
    """Return the bytes that this namespace has sent to the other one, with the packets' headers."""
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    return next(int(line.split(":")[1].split()[8]) for line in lines if "eth0:" in line)


def run_ip(namespace: str, *commands: str) -> None:
    subprocess.run(["ip", "-n", namespace, "-batch", "-"], input="\n".join(commands), text=True, check=True)


@contextmanager
def connect_machines(folder: str, delay: str) -> Iterator[list[str]]:
    """Yield the names of two namespaces. A third one holds the link between them."""
    link, *machines = (f"byzflow-{os.getpid()}-{name}" for name in ("link", "0", "1"))
    with ExitStack() as stack:
        for namespace in (link, *machines):
            subprocess.run(["ip", "netns", "add", namespace], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "delete", namespace])
        for k, machine in enumerate(machines):
            run_ip(link, f"link add bridge{k} up type bridge", f"tuntap add tap{k} mode tap")
            run_ip(link, f"link add port{k} type veth peer name eth0 netns {machine}")
            run_ip(link, f"link set port{k} master bridge{k} up", f"link set tap{k} master bridge{k} up")
            run_ip(machine, f"address add 10.0.0.{k + 1}/24 dev eth0", "link set eth0 up", "link set lo up")
        if delay == DIRECT:
            run_ip(link, "link set port1 master bridge0")
            yield machines
            return
        hub = Path(folder, "hub")
        wire = ["wirefilter", "-v", f"{hub}:tap://tap1", "-d", delay]
        for command in (["vde_switch", "--hub", "--tap", "tap0", "--sock", str(hub)], wire):
            pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL}
            process = stack.enter_context(subprocess.Popen(["ip", "netns", "exec", link, *command], **pipes))
            stack.callback(process.kill)
            while not (hub / "ctl").exists() and process.poll() is None:
                time.sleep(0.01)
        yield machines


def run_rank(rank: int, machines: list[str], ranks: int, steps: int, folder: str) -> None:
    with open(f"/run/netns/{machines[2 * rank // ranks]}") as namespace:
        if ctypes.CDLL(None).setns(namespace.fileno(), 0):
            raise OSError(f"cannot enter {namespace.name}")
    os.environ |= {"LOCAL_RANK": str(rank), "GLOO_SOCKET_IFNAME": "eth0"}  # with the first, Lightning starts no ranks
    os.chdir(folder)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=ranks)
    figures: dict[str, list[list[float]]] = {model: [] for model in MODELS}
    for model, widths in MODELS.items():
        for callbacks in ([], [RobustDDP("auto", f=1)]):
            meter = StepMeter(steps)
            samples: Any = torch.randn(4 * (FIRST_TIMED_STEP + steps + 1), 64)
            Trainer(
                accelerator="cpu",
                devices=ranks,
                strategy=DDPStrategy(cluster_environment=LightningEnvironment()),
                callbacks=[meter, *callbacks],
                max_epochs=1,
                logger=False,
                enable_checkpointing=False,
                enable_progress_bar=False,
                enable_model_summary=False,
                use_distributed_sampler=False,
            ).fit(Model(widths), DataLoader(samples, 4))
            if rank == 0:
                figures[model].append(meter.list_figures())
    if rank == 0:
        Path("figures.json").write_text(json.dumps(figures))
    dist.barrier()
    os._exit(0)  # a thread of gloo can abort the process while the interpreter ends


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8], help="even numbers of processes")
    parser.add_argument("--delay", nargs="+", default=[DIRECT, "0", "1"], help="milliseconds, or no wirefilter")
    parser.add_argument("--steps", type=int, default=20, help="measured steps of each contestant")
    options = parser.parse_args()
    print('Cells are plain DDP / "auto", on rank 0 and its machine.\n')
    print(f"| model | ranks | delay, ms | {' | '.join(COLUMNS)} |\n|---|{'---:|' * 6}")
    for ranks in options.ranks:
        for delay in options.delay:
            with tempfile.TemporaryDirectory() as folder, connect_machines(folder, delay) as machines:
                mp.start_processes(run_rank, (machines, ranks, options.steps, folder), ranks, start_method="fork")
                figures = json.loads(Path(folder, "figures.json").read_text())
            for model, (plain, auto) in figures.items():
                cells = [f"{first:,.0f} / {second:,.0f}" for first, second in zip(plain, auto, strict=True)]
                print(f"| {model} | {ranks} | {delay} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
