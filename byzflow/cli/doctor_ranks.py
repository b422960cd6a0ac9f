"""`byzflow doctor --device --ranks`: start the ranks of `byzflow_lightning.rank_check`, and collect their checks."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import torch.distributed as dist

from byzflow.cli.doctor_check import Check
from byzflow.cli.doctor_device import MAX_FAULT_LENGTH, choose_gpu, describe_versions, remove_private_data
from byzflow.common.devices import CPU, list_gpus, parse_device
from byzflow.errors import SpecError

PROGRAM = "byzflow_lightning.rank_check"
MIN_RANKS, MAX_RANKS = 3, 16
TIME_LIMIT_S = 300.0


def place_ranks(name: str, ranks: int) -> tuple[str, list[str]]:
    """Return the backend, and the device of each rank. Raises SpecError if these ranks cannot run here."""
    if not MIN_RANKS <= ranks <= MAX_RANKS:
        raise SpecError(f"--ranks must be from {MIN_RANKS} to {MAX_RANKS}, got {ranks}: use 3, of which one is broken")
    kind, number = parse_device(name)
    device = CPU if kind == CPU.type else choose_gpu(name)
    if device.type not in ("cpu", "cuda") or not dist.is_available():
        raise SpecError(
            f"--ranks needs torch.distributed on cuda or cpu, got {device}: remove --ranks to check this GPU"
        )
    devices = list_gpus() if device != CPU and number is None else [device]
    backend = "nccl" if len(devices) >= ranks and dist.is_nccl_available() else "gloo"
    return backend, [str(devices[rank % len(devices)]) for rank in range(ranks)]


def check_ranks(name: str, ranks: int) -> list[Check]:
    """Return the checks of a training on several ranks, up to the first error. No process outlives the call."""
    backend, devices = place_ranks(name, ranks)
    with TemporaryDirectory(prefix="byzflow-doctor-") as folder:
        (report := Path(folder, "report")).touch()
        fault = _run_ranks(Path(folder), backend, devices)
        checks = [Check(*json.loads(line)) for line in report.read_text(encoding="utf-8").splitlines()]
    checks += [Check("processes", "broken", fault)] if fault else []
    cleaned = [Check(check.name, check.state, remove_private_data(check.detail)) for check in checks]
    return [Check("versions", "ok", describe_versions()), *cleaned]


def _run_ranks(folder: Path, backend: str, devices: list[str]) -> str:
    """Run the ranks until all end, one fails, or the time is up. Return the fault, or ""."""
    processes, deadline = [], time.monotonic() + TIME_LIMIT_S
    with ExitStack() as stack:
        for rank in range(len(devices)):
            command = [sys.executable, "-P", "-m", PROGRAM, str(folder), backend, str(rank), *devices]
            log = stack.enter_context((folder / f"{rank}.log").open("wb"))
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        while time.monotonic() < deadline:
            codes = [process.poll() for process in processes]
            if failed := [(code, rank) for rank, code in enumerate(codes) if code]:
                code, rank = min(failed)  # a signal is the likelier cause
                output = (folder / f"{rank}.log").read_text(encoding="utf-8", errors="replace").strip() or "no output"
                return f"rank {rank} ended with code {code}: {output.splitlines()[-1][:MAX_FAULT_LENGTH]}"
            if None not in codes:
                return ""
            time.sleep(0.05)
    return f"no end within {TIME_LIMIT_S:.0f} s: free the machine, or set {backend.upper()}_SOCKET_IFNAME"
