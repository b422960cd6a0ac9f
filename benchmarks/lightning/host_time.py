"""Measure the host's time of a step, beside plain DDP: `python -m benchmarks.lightning.host_time`.

The ranks use the CPU and gloo, with one thread each. A figure is the CPU time of a rank's process, as the mean of the
ranks and the median of the steps. Plain and robust steps take turns, so a busy machine slows both.
"""

import argparse
import json
import logging
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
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

from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.reducer.host import local_links

STAGES = ((64, 3), (128, 4), (256, 6), (512, 3))
RESNET_WIDTHS = [64] + [width for p, blocks in STAGES for width in [p, p, 4 * p] * blocks + [4 * p]]
VOCABULARY, CONTEXT, WIDTH, LAYERS, SEQUENCES = 256, 32, 128, 2, 8
WARMUP_STEPS = 3  # DDP rebuilds its buckets after the first step
AGGREGATORS = ("auto", "arc | caf")
Times = dict[str, list[float]]


class Norms(nn.Module):
    """One small linear layer, and the running statistics of BatchNorm layers of these widths."""

    def __init__(self, widths: list[int]) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 64)
        self.norms = nn.ModuleList(nn.BatchNorm1d(width, affine=False) for width in widths)

    def forward(self, x: Tensor) -> Tensor:
        for norm in self.norms:
            norm(torch.randn(4, norm.num_features))
        loss: Tensor = self.layer(x).square().mean()
        return loss


class Transformer(LightningModule):
    """A language model of 0.46 million parameters, which logs its loss."""

    def __init__(self) -> None:
        super().__init__()
        layers = [nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True) for _ in range(LAYERS)]
        self.layers = nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *layers, nn.Linear(WIDTH, VOCABULARY))

    def training_step(self, tokens: Tensor) -> Tensor:
        loss = nn.functional.cross_entropy(self.layers(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


class StepClock(Callback):
    """Notes the CPU time at the start of each step."""

    def __init__(self) -> None:
        self.starts: list[float] = []

    def on_train_batch_start(self, *_: Any) -> None:
        self.starts.append(time.process_time())


def time_buffers(rounds: int, steps: int) -> Times:
    """Return the seconds of forward and backward passes with ResNet-50's buffers."""
    models = {name: nn.parallel.DistributedDataParallel(Norms(RESNET_WIDTHS)) for name in ("plain", *AGGREGATORS)}
    for name in AGGREGATORS:
        RobustReducer(name, f=1, exchangeable=True if name == "auto" else None).attach(models[name], overlap=True)
    times: Times = {name: [] for name in models}
    for _ in range(WARMUP_STEPS + rounds * steps):
        for name, model in models.items():
            start = time.process_time()
            model(torch.randn(4, 64)).backward()
            times[name].append(time.process_time() - start)
    return {name: seconds[WARMUP_STEPS:] for name, seconds in times.items()}


def time_fit(
    module: LightningModule, draw_sample: Callable[[], Tensor], callbacks: Sequence[Callback], steps: int
) -> list[float]:
    """Return the seconds of a Trainer's steps."""
    clock, count = StepClock(), WARMUP_STEPS + steps + 1
    samples: Any = [draw_sample() for _ in range(count * SEQUENCES)]
    Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy=DDPStrategy(cluster_environment=LightningEnvironment()),
        callbacks=[clock, *callbacks],
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        use_distributed_sampler=False,
    ).fit(module, DataLoader(samples, SEQUENCES))
    return [clock.starts[k + 1] - clock.starts[k] for k in range(WARMUP_STEPS, count - 1)]


def time_transformer(rounds: int, steps: int) -> Times:
    """Return the seconds of a Trainer's steps, from short runs that take turns."""
    times: Times = {name: [] for name in ("plain", *AGGREGATORS)}
    draw_tokens = partial(torch.randint, VOCABULARY, (CONTEXT + 1,))
    for _ in range(rounds):
        times["plain"] += time_fit(Transformer(), draw_tokens, [], steps)
        for name in AGGREGATORS:
            times[name] += time_fit(Transformer(), draw_tokens, [RobustDDP(name, f=1)], steps)
    return times


CASES: dict[str, tuple[int, Callable[[int, int], Times]]] = {
    "buffers": (4, time_buffers),
    "transformer": (3, time_transformer),
}


def run_rank(rank: int, case: str, rounds: int, steps: int, folder: str) -> None:
    ranks, measure = CASES[case]
    os.environ["LOCAL_RANK"] = str(rank)  # so Lightning starts no processes
    os.chdir(folder)
    logging.disable(logging.WARNING)  # the lines of each short run
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=ranks)
    milliseconds = {}
    for name, seconds in measure(rounds, steps).items():
        total = torch.tensor(seconds)
        dist.all_reduce(total)
        milliseconds[name] = 1e3 * statistics.median(total.tolist()) / ranks
    if rank == 0:
        Path("times.json").write_text(json.dumps(milliseconds))
    dist.barrier()
    os._exit(0)  # a thread of gloo can abort the process while the interpreter ends


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), help="the cases to measure")
    parser.add_argument("--rounds", type=int, default=20, help="turns of each contestant")
    parser.add_argument("--steps", type=int, default=10, help="measured steps of a turn")
    parser.add_argument("--no-links", action="store_true", help="send small messages by gloo, as between machines")
    options = parser.parse_args()
    if options.no_links:
        local_links.MAX_RANKS = 0
    print("| case | ranks | plain DDP, ms | auto, ms | arc \\| caf, ms |\n|---|---:|---:|---:|---:|")
    for case in options.only:
        ranks = CASES[case][0]
        with tempfile.TemporaryDirectory() as folder:
            mp.start_processes(run_rank, (case, options.rounds, options.steps, folder), ranks, start_method="fork")
            plain, auto, default = json.loads(Path(folder, "times.json").read_text()).values()
        print(f"| {case} | {ranks} | {plain:.1f} | {auto:.1f} | {default:.1f} |")


if __name__ == "__main__":
    main()
