"""Replays on real ranks with gloo: faults found, false alarms, and overhead.

python -m benchmarks.lightning.replay faults
python -m benchmarks.lightning.replay precisions
python -m benchmarks.lightning.replay kernels
python -m benchmarks.lightning.replay healthy --pretrained sentence-transformers/all-MiniLM-L6-v2
python -m benchmarks.lightning.replay overhead --json FILE
python -m benchmarks.lightning.replay memory
"""

import argparse
import ctypes
import json
import logging
import os
import re
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzflow
from benchmarks.lightning.faulty_device import CONVOLUTIONS, FAULTS, FAULTS_OF_ANY_DTYPE, Device, SplitConvolution
from byzflow_lightning import RobustReducer

CLASSES = 10
FAULT_START, FAULT_STEPS, FAULT_REPLAY_EVERY = 5, 50, 10
RANKS = {"faults": 4, "healthy": 2}  # else 3; of two, one difference is an alarm without a vote
PRECISIONS = {"float32": None, '"high"': None, "bfloat16": torch.bfloat16, "float16": torch.float16}
LAYOUTS = ("DDP", "FSDP2")
M_MMAP_THRESHOLD = -3  # of mallopt
Row = dict[str, Any]


class Cnn(nn.Sequential):
    def __init__(self, width: int = 8, size: int = 8, depth: int = 2) -> None:
        layers: list[nn.Module] = []
        for channels in [3] + [width] * (depth - 1):
            layers += [nn.Conv2d(channels, width, 3, padding=1), nn.BatchNorm2d(width), nn.ReLU()]
        head = nn.Linear(width * size**2 // 4, CLASSES)
        super().__init__(*layers, nn.MaxPool2d(2), nn.Flatten(), nn.Dropout(0.1), head)
        self.size = size

    def draw_batch(self, count: int) -> tuple[Tensor, Tensor]:
        pictures = torch.randn(count, 3, self.size, self.size)
        return pictures, pictures.flatten(1)[:, :CLASSES].argmax(1)


class Transformer(nn.Sequential):
    def __init__(self, width: int = 32, length: int = 8, depth: int = 1, dropout: float = 0.1) -> None:
        blocks = [
            nn.TransformerEncoderLayer(width, 2, 4 * width, dropout, "gelu", batch_first=True) for _ in range(depth)
        ]
        super().__init__(nn.Embedding(CLASSES, width), *blocks, nn.Flatten(), nn.Linear(width * length, CLASSES))
        self.length = length

    def draw_batch(self, count: int) -> tuple[Tensor, Tensor]:
        tokens = torch.randint(CLASSES, (count, self.length))
        return tokens, tokens[:, 3]


class Pretrained(nn.Module):
    """A classifier of Hugging Face, on padded sequences whose length differs between the ranks."""

    def __init__(self, name: str) -> None:
        from transformers import AutoModelForSequenceClassification

        super().__init__()
        self.model = AutoModelForSequenceClassification.from_pretrained(name, num_labels=CLASSES).train()

    def forward(self, inputs: dict[str, Tensor]) -> Tensor:
        logits: Tensor = self.model(**inputs).logits
        return logits

    def draw_batch(self, count: int) -> tuple[dict[str, Tensor], Tensor]:
        tokens = torch.randint(2000, 2100, (count // 4, 8 + dist.get_rank()))
        mask = torch.arange(tokens.shape[1]) < torch.randint(4, 12, (len(tokens), 1))
        return {"input_ids": tokens, "attention_mask": mask.long()}, tokens[:, 3] % CLASSES


class Training:
    """With `is_stream`, each rank has its own classes and batch sizes."""

    def __init__(
        self,
        make_model: Callable[[], Any],
        reducer: RobustReducer,
        batch_size: int = 16,
        accumulation: int = 1,
        precision: str = "float32",
        layout: str = "DDP",
        is_stream: bool = False,
        lr: float = 1e-3,
    ) -> None:
        torch.manual_seed(0)
        self.model = make_model()
        self._dtype = PRECISIONS[precision]
        torch.set_float32_matmul_precision("high" if precision == '"high"' else "highest")
        self.ddp: Any
        if layout == "FSDP2":
            mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
            self.ddp = fully_shard(self.model, mesh=mesh, mp_policy=MixedPrecisionPolicy(self._dtype, torch.float32))
            for buffer in filter(torch.is_floating_point, self.model.buffers()):  # the policy does not cast them
                buffer.data = buffer.to(self._dtype)
            self._dtype = None  # no autocast
        else:
            self.ddp = DistributedDataParallel(self.model, gradient_as_bucket_view=True)  # as RobustDDP sets it
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr, fused=True)
        self.reducer = reducer
        reducer.attach(self.ddp, overlap=True)
        torch.manual_seed(dist.get_rank())
        self._batch_size = batch_size
        self._accumulation = accumulation
        self._is_stream = is_stream

    def run_step(self) -> None:
        self.optimizer.zero_grad()
        for _ in range(self._accumulation - 1):
            with self.ddp.no_sync():
                self._compute_loss().backward()
        self._compute_loss().backward()
        self.optimizer.step()

    def _compute_loss(self) -> Any:
        inputs, labels = self.model.draw_batch(self._batch_size)
        if self._is_stream:
            count = int(torch.randint(4, self._batch_size, ()))
            inputs = inputs[:count] * (1 + dist.get_rank())
            labels = labels[:count] % 3 + 3 * dist.get_rank()
        with torch.autocast("cpu", self._dtype, self._dtype is not None):
            return nn.functional.cross_entropy(self.ddp(inputs), labels)

    @property
    def replay_log(self) -> Any:
        return self.reducer._replay_log

    def list_suspects(self) -> set[int]:
        """Return the ranks that the verdict of rank 0 names. Every rank must call this."""
        suspects = [byzflow.make_verdict(self.reducer).suspects if dist.get_rank() == 0 else None]
        dist.broadcast_object_list(suspects)
        return {int(name.split()[1]) for name in suspects[0] or ()}


def measure_faults(arguments: argparse.Namespace) -> list[Row]:
    """All ranks round at random beside the replays. A delay counts faulty steps until the verdict names the rank."""
    rows = []
    for index, (name, fault) in enumerate(FAULTS.items()):
        faulty = index % dist.get_world_size()
        make_model = Cnn if fault.operators == CONVOLUTIONS or index == 4 else Transformer
        row: Row = {"fault": name, "model": make_model.__name__, "rank": faulty, "healthy ranks named": 0}
        for column, every in {"delay with replays": FAULT_REPLAY_EVERY, 'delay of "auto" alone': None}.items():
            training = Training(make_model, RobustReducer("auto", 1, replay_every=every))
            device = Device(dist.get_rank(), rounds=every is not None)
            row[column] = None
            for step in range(FAULT_START + FAULT_STEPS):
                if step == FAULT_START and dist.get_rank() == faulty:
                    device.fault = fault
                with device if every or device.fault else nullcontext():
                    training.run_step()
                suspects = training.list_suspects()
                if faulty in suspects and row[column] is None:
                    row[column] = step - FAULT_START + 1
                if every and training.replay_log.differences[faulty] >= 2:  # it is excluded
                    break
            row["healthy ranks named"] += len(suspects - {faulty})
        rows.append(row)
    return rows


def measure_precisions(arguments: argparse.Namespace) -> list[Row]:
    """A cell gives the finding, and the replay that made it. Each activation has 2**20 values or more."""
    make_model = partial(Transformer, 64, 16, dropout=0.0)
    rows = []
    for layout, (index, name) in product(LAYOUTS, enumerate(FAULTS_OF_ANY_DTYPE)):
        faulty = index % dist.get_world_size()
        fault = FAULTS_OF_ANY_DTYPE[name]
        if layout == "DDP":  # the small result of the classifier would make it easier to find
            fault = fault._replace(min_size=2**20)
        row: Row = {"layout": layout, "fault": name, **dict.fromkeys(PRECISIONS), "healthy ranks named": 0}
        for precision in PRECISIONS:
            reducer = RobustReducer("auto", 1, replay_every=1)
            training = Training(make_model, reducer, 1024, precision=precision, layout=layout)
            device = Device(0, fault=fault if dist.get_rank() == faulty else None)
            log = training.replay_log
            for replay in (1, 2):
                with device:
                    training.run_step()
                findings = dict.fromkeys(log.unusual, "unusual") | dict.fromkeys(log.suspects, "suspect")
                if faulty in findings:
                    row[precision] = f"{findings.pop(faulty)}, {replay}"
                    break
            row["healthy ranks named"] += len(findings)
        rows.append(row)
    return rows


def measure_kernels(arguments: argparse.Namespace) -> list[Row]:
    """Train healthy ranks with and without replays, in each precision. A case tells whether this rank rounds."""
    cases = {
        "equal kernels": False,
        "all ranks round at random": True,
        "rank 1 rounds at random": dist.get_rank() == 1,
        "rank 1 has another convolution": False,
    }
    rows = []
    for layout, case in product(LAYOUTS, cases):
        is_cnn = "convolution" in case
        make_model = partial(Cnn, 16) if is_cnn else partial(Transformer, dropout=0.0)
        row: Row = {"layout": layout, "case": case, "replays": 0, "suspect": 0, "unusual": 0, "equal weights": True}
        for precision in PRECISIONS:
            weights = []
            for every in (None, 1):
                reducer = RobustReducer("auto", 1, replay_every=every)
                training = Training(make_model, reducer, precision=precision, layout=layout)
                for step in range(round(32 * arguments.scale)):
                    device = Device(step * dist.get_world_size() + dist.get_rank(), cases[case])
                    with device, SplitConvolution() if is_cnn and dist.get_rank() == 1 else nullcontext():
                        training.run_step()
                parameters = training.model.parameters()
                weights.append([p.full_tensor() if layout == "FSDP2" else p for p in parameters])
            row["replays"] += training.replay_log.replays
            row["suspect"] += len(training.list_suspects())
            row["unusual"] += len(training.replay_log.unusual)
            row["equal weights"] &= all(map(torch.equal, *weights))
        rows.append(row)
    return rows


def measure_healthy(arguments: argparse.Namespace) -> list[Row]:
    """Each case replays in every step. Its three numbers are steps with exact, random, and one rank's rounding."""
    cases: dict[str, Any] = {
        "CNN with BatchNorm and dropout": (Cnn, {}, 300, 250, 250),
        "CNN, bfloat16": (Cnn, {"precision": "bfloat16"}, 50, 150, 100),
        "CNN, accumulation": (Cnn, {"accumulation": 2}, 50, 100, 50),
        "CNN, streams": (Cnn, {"is_stream": True}, 100, 150, 100),
        "transformer with dropout": (Transformer, {}, 50, 75, 75),
        "transformer, bfloat16": (Transformer, {"precision": "bfloat16"}, 30, 60, 60),
    }
    if arguments.pretrained:
        make_model = partial(Pretrained, arguments.pretrained)
        cases["pretrained"] = (make_model, {"lr": 1e-5}, 2, 6, 4)
        cases["pretrained, bfloat16"] = (make_model, {"lr": 1e-5, "precision": "bfloat16"}, 1, 2, 2)
    rows = []
    for name, (make_model, options, *counts) in cases.items():
        training = Training(make_model, RobustReducer("mean", audit=False, replay_every=1), **options)
        device = Device(dist.get_rank(), rounds=True)
        for count, rounds in zip(counts, (False, True, dist.get_rank() == 1), strict=True):
            for _ in range(round(count * arguments.scale)):
                with device if rounds else nullcontext():
                    training.run_step()
        log = training.replay_log
        rows.append({"case": name, "replays": log.replays, "ranks named": len(log.suspects)})
    return rows


def measure_overhead(arguments: argparse.Namespace) -> list[Row]:
    """Compare the CPU time of all steps with that of the steps without a replay or a message about the next one.

    Two separate trainings would differ by more than this through the machine's load.
    """
    models = {"CNN": partial(Cnn, 48, 16, 4), "transformer": partial(Transformer, 128, 32, 2)}
    rows = []
    for layout, (name, make_model) in product(LAYOUTS, models.items()):
        training = Training(make_model, RobustReducer("auto", 1, replay_every=100), layout=layout)
        training.run_step()  # the first replay also loads code
        steps = torch.arange(1, round(2 * arguments.scale) * 100 + 1)
        seconds = torch.zeros(len(steps), dtype=torch.float64)
        for index in range(len(steps)):
            start = time.process_time()
            training.run_step()
            seconds[index] = time.process_time() - start
        dist.all_reduce(seconds)
        is_replayed = steps % 100 == 0
        has_message = (steps % 10 == 9) & (steps % 100 != 99)
        step_s = float(seconds[~(is_replayed | has_message)].mean())
        row: Row = {"layout": layout, "model": name, "parameters": sum(p.numel() for p in training.model.parameters())}
        row["step, ms"] = round(1e3 * step_s / dist.get_world_size(), 1)
        row["a replay, in steps"] = round(float(seconds[is_replayed].mean()) / step_s - 1, 2)
        row["added time, %"] = round(100 * (float(seconds.mean()) / step_s - 1), 2)
        rows.append(row)
    return rows


def measure_memory(arguments: argparse.Namespace) -> list[Row]:
    """Compare the peak resident memory of steps with and without a replay, on Linux."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 16)  # so that freed tensors leave the process
    models = {"CNN": (partial(Cnn, 256, 8, 8), 32), "transformer": (partial(Transformer, 512, 64, 4), 8)}
    rows = []
    for name, (make_model, batch_size) in models.items():
        peaks = []
        for every in (None, None, 2):  # the first training loads the kernels
            training = Training(make_model, RobustReducer("auto", 1, replay_every=every), batch_size)
            start = _read_memory("VmRSS")
            Path("/proc/self/clear_refs").write_text("5")
            for _ in range(3):
                training.run_step()
            peaks.append(_read_memory("VmHWM") - start)
        growth = torch.tensor(peaks[2] - peaks[1])
        dist.all_reduce(growth, dist.ReduceOp.MAX)
        gradient = sum(p.nbytes for p in training.model.parameters())
        row = {"model": name, "gradient, MB": round(gradient / 1e6, 1), "peak of a step, MB": round(peaks[1] / 1e6, 1)}
        rows.append(row | {"growth, in gradients": round(float(growth) / gradient, 2)})
    return rows


def _read_memory(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


STUDIES = {
    "faults": measure_faults,
    "precisions": measure_precisions,
    "kernels": measure_kernels,
    "healthy": measure_healthy,
    "overhead": measure_overhead,
    "memory": measure_memory,
}


def run_rank(rank: int, ranks: int, arguments: argparse.Namespace, folder: str) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if sys.platform == "linux" else "lo0"
    logging.getLogger("byzflow_lightning").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=ranks)
    rows = STUDIES[arguments.study](arguments)
    if rank == 0:
        Path(folder, "rows.json").write_text(json.dumps(rows, indent=1))
    dist.barrier()
    os._exit(0)  # a thread of gloo can abort the process while the interpreter ends


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("study", choices=STUDIES)
    parser.add_argument("--pretrained", metavar="NAME", help="a model of Hugging Face, for `healthy`")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="factor of the steps in `healthy`, `kernels` and `overhead`"
    )
    parser.add_argument("--json", type=Path, help="write the figures to this file")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.optim.SGD(nn.Linear(1, 1).parameters()).step()  # imports what each rank would
    ranks = RANKS.get(arguments.study, 3)
    with tempfile.TemporaryDirectory() as folder:
        mp.start_processes(run_rank, (ranks, arguments, folder), ranks, start_method="fork")
        text = Path(folder, "rows.json").read_text()
    rows = json.loads(text)
    for cells in (rows[0], ["---"] * len(rows[0]), *(row.values() for row in rows)):
        print("| " + " | ".join("missed" if cell is None else str(cell) for cell in cells) + " |")
    if arguments.json:
        arguments.json.write_text(text)


if __name__ == "__main__":
    main()
