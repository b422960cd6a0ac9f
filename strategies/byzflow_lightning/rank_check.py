"""One rank of `byzflow doctor --ranks`. It takes a folder, the backend, its rank, and the device of each rank."""

import json
import os
import re
import statistics
import sys
import threading
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.common import torch_internals
from byzflow.common.devices import describe_device
from byzflow.errors import format_error
from byzflow_lightning.reducer.faults.fault_log import FaultLog
from byzflow_lightning.reducer.replay.replay_check import ReplayCheck, ReplayLog
from byzflow_lightning.reducer.robust_reducer import RobustReducer

STEPS, WARM_STEPS, WIDTH, TIMED_LAYERS = 10, 3, 256, 16
TOLERANCE = 1e-3
MIN_PROGRESS = 0.5
FAULTS = {"NaN": torch.nan, "reversed gradient": -1000.0}  # factors of the last rank's loss
CPU_REPLAYS, GPU_REPLAYS = 2, 50
OPERATIONS = {  # patterns of the names of torch's operators
    "products": r"mm$",
    "convolutions": r"convolution",
    "normalizations": r"(batch|layer)_norm",
    "attention": r"attention|softmax",
    "activations": r"gelu",
}
FAULT_STRIDE, FAULT_FACTOR = 32, 1.1  # a planted fault makes every 32nd value 10% too large


class _Training:
    """A small network on this rank's samples, with plain DDP or with a reducer."""

    def __init__(self, device: torch.device, reducer: RobustReducer | None, layers: int = 2, norm: bool = True) -> None:
        torch.manual_seed(0)
        blocks = [
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH) if norm else nn.Identity(), nn.Tanh())
            for _ in range(layers)
        ]
        module = nn.Sequential(*blocks, nn.Linear(WIDTH, 4))
        self.model = DistributedDataParallel(module.to(device))
        self.reducer = reducer
        if reducer is not None:
            reducer.attach(self.model, overlap=True)
        self.optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        self.x = torch.randn(dist.get_world_size(), 32, WIDTH)[dist.get_rank()].to(device)

    def run_step(self, factor: float = 1.0) -> float:
        """Return the loss before the step, when the device has finished."""
        self.optimizer.zero_grad()
        loss = (self.model(self.x) - self.x[:, :4]).square().mean()
        (factor * loss).backward()
        self.optimizer.step()
        return float(loss.detach())

    def measure_progress(self, factor: float = 1.0) -> float:
        """Train, and return the share by which the healthy ranks' loss falls. The last rank multiplies its loss."""
        is_last = dist.get_rank() == dist.get_world_size() - 1
        losses = [self.run_step(factor if is_last else 1.0) for _ in range(STEPS)]
        totals = self.x.new_tensor([0.0, 0.0] if is_last else [losses[0], losses[-1]])
        dist.all_reduce(totals)
        return float(1 - totals[1] / totals[0])

    def copy_weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def are_replicas_equal(self) -> bool:
        state = torch.cat([tensor.flatten().float() for tensor in self.model.state_dict().values()])
        bounds = torch.stack([state, -state])
        dist.all_reduce(bounds, dist.ReduceOp.MAX)
        return torch.equal(bounds[0], -bounds[1])


def _check_training(device: torch.device, report: Path) -> None:
    plain, mean = _Training(device, None), _Training(device, RobustReducer("mean"))
    start = plain.copy_weights()
    healthy = plain.measure_progress()
    mean.measure_progress()
    difference = float((mean.copy_weights() - plain.copy_weights()).norm() / (plain.copy_weights() - start).norm())
    detail = f"{STEPS} steps with `mean` differ from it by {difference:.0e}; the limit is {TOLERANCE:.0e}"
    _write_check(report, "plain DDP", difference <= TOLERANCE, detail)
    for name, factor in FAULTS.items():
        robust = _Training(device, RobustReducer(f=1))
        progress, is_equal = robust.measure_progress(factor), robust.are_replicas_equal()
        unprotected = "falls" if _Training(device, None).measure_progress(factor) > 0 else "does not fall"
        detail = f"on one rank: the loss falls by {progress:.0%} (healthy: {healthy:.0%}), and the replicas "
        detail += f"{'are equal' if is_equal else 'differ'}; with plain DDP it {unprotected}"
        _write_check(report, name, is_equal and progress >= MIN_PROGRESS * healthy > 0, detail)


def _create_replayed_network() -> nn.Module:
    """Return a network for 16 x 16 pictures, with the kinds of kernel that GPUs run nondeterministically."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(3, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Conv2d(32, 32, 3, padding=1),
        nn.MaxPool2d(2),
        nn.Flatten(2),
        nn.Dropout(0.1),
        nn.TransformerEncoderLayer(64, 2, 128, dropout=0.0, activation="gelu", batch_first=True),
    )


def _check_replays(device: torch.device, report: Path) -> None:
    """Replay each step of a training in each precision that the device has."""
    dtypes = [torch.float32]
    if device.type == "cpu" or torch.cuda.is_bf16_supported():
        dtypes.append(torch.bfloat16)
    if device.type == "cuda":
        dtypes.append(torch.float16)
    steps = len(dtypes) * (CPU_REPLAYS if device.type == "cpu" else GPU_REPLAYS)
    network = _create_replayed_network().to(device)
    model = DistributedDataParallel(network)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.01)
    replay_log = ReplayLog(1, FaultLog())
    check = ReplayCheck(model, network, model.process_group, replay_log)
    for step in range(steps):
        dtype = dtypes[step % len(dtypes)]
        optimizer.zero_grad()
        with torch.autocast(device.type, dtype, enabled=dtype != torch.float32):
            loss = model(torch.randn(8, 3, 16, 16).to(device)).float().relu().mean()
        loss.backward()  # type: ignore[no-untyped-call, unused-ignore]
        check.end_backward(step)
        optimizer.step()
    problems = [f"rank {rank}: {evidence}" for rank, evidence in replay_log.suspects.items()]
    problems += replay_log.notices.values()
    names = ", ".join(str(dtype).removeprefix("torch.") for dtype in dtypes)
    detail = f"all ranks agree in {replay_log.replays} replays, in {names}"
    for rank, evidence in list(replay_log.unusual.items())[:1]:
        detail += f"; rank {rank} is unusual: {evidence}"
    if problems:
        detail = f"{problems[0]}; if the vendor's diagnostics pass, this is a false alarm: do not set replay_every"
    _write_check(report, "replay", not problems, detail)


class _PlantedFault(torch_internals.DispatchMode):  # type: ignore[no-untyped-call]
    """Changes the results of the operators that match a pattern, in the forward or the backward pass."""

    def __init__(self, pattern: str, is_backward: bool) -> None:
        super().__init__()
        self._pattern = pattern
        self._is_backward = is_backward

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        name, _, _ = torch_internals.read_operator_schema(operator)
        is_backward = torch_internals.get_running_node_number() >= 0
        if is_backward == self._is_backward and re.search(self._pattern, name):
            first = result[0] if isinstance(result, tuple) else result
            if first is not None:
                first.as_strided([first.numel()], [1])[::FAULT_STRIDE] *= FAULT_FACTOR
        return result


def _replay_fault(device: torch.device, dtype: torch.dtype, fault: _PlantedFault) -> str:
    """Return what one replay reports about the last rank, which has the fault."""
    network = nn.Sequential(_create_replayed_network()).to(device)
    replay_log = ReplayLog(1, FaultLog())
    world: Any = dist.group.WORLD
    check = ReplayCheck(network, network, world, replay_log)
    with torch.autocast(device.type, dtype, enabled=dtype != torch.float32):
        network(torch.randn(8, 3, 16, 16).to(device))
    last = world.size() - 1
    with fault if world.rank() == last else nullcontext():
        check.end_backward(0)
    if last in replay_log.suspects:
        return "found (suspect)"
    return "found (unusual)" if last in replay_log.unusual else "missed"


def _check_planted_faults(device: torch.device, report: Path) -> None:
    """A missed fault is a limit of replays on this device, and no sign that the device is broken."""
    dtype = torch.float32
    if device.type == "cuda":
        dtype = torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16
    for kind, pattern in OPERATIONS.items():
        forward = _replay_fault(device, dtype, _PlantedFault(pattern, is_backward=False))
        backward = _replay_fault(device, dtype, _PlantedFault(pattern, is_backward=True))
        detail = (
            f"a fault planted in a {str(dtype).removeprefix('torch.')} replay: forward {forward}, backward {backward}"
        )
        _write_check(report, kind, "missed" not in (forward, backward), detail, failure="absent")


def _time_steps(device: torch.device, norm: bool) -> str:
    trainings = [_Training(device, reducer, TIMED_LAYERS, norm) for reducer in (None, RobustReducer(f=1))]
    seconds = []
    for training in trainings * (WARM_STEPS + STEPS):  # in turns, so that both meet the same load
        start = time.perf_counter()
        training.run_step()
        seconds.append(time.perf_counter() - start)
    plain, robust = (1e3 * statistics.median(seconds[first::2][WARM_STEPS:]) for first in (0, 1))
    return f"{robust:.1f} ms a step, plain DDP {plain:.1f} ms: {robust / plain:.2f} times"


def _write_check(report: Path, name: str, is_ok: bool, detail: str, failure: str = "broken") -> None:
    if dist.get_rank() == 0:
        with report.open("a", encoding="utf-8") as file:
            print(json.dumps([name, "ok" if is_ok else failure, detail]), file=file)


def _run_rank(folder: Path, backend: str, rank: int, devices: list[torch.device]) -> None:
    device, report = devices[rank], folder / "report"
    torch.set_num_threads(1)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    store = dist.FileStore(str(folder / "store"), len(devices))  # type: ignore[attr-defined, unused-ignore]
    dist.init_process_group(backend, store=store, rank=rank, world_size=len(devices))
    places = ", ".join(map(describe_device, dict.fromkeys(devices)))
    _write_check(report, "ranks", True, f"{len(devices)} with {backend}, on {places}")
    _check_training(device, report)
    _check_replays(device, report)
    _check_planted_faults(device, report)
    for name, norm in {"without BatchNorm": False, "with BatchNorm": True}.items():
        _write_check(report, name, True, _time_steps(device, norm))
    dist.barrier()


def _exit_with_parent() -> None:
    os.read(0, 1)  # returns when the command has ended, also if it was killed
    os._exit(1)


if __name__ == "__main__":
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    try:
        _run_rank(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), list(map(torch.device, sys.argv[4:])))
    except Exception as error:
        print(format_error(error), flush=True)  # the command shows the last line
        os._exit(1)
    os._exit(0)  # gloo's threads can abort an ordinary exit
