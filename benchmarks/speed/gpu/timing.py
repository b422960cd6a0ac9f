"""What the programs here share: their arguments, the clock, and the line that names the machine."""

import argparse
import logging
import platform
import statistics
import time
from collections.abc import Callable, Sequence

import torch

from byzflow.engine.passes.with_triton import cuda


def parse_arguments(description: str | None, cases: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("cases", nargs="*", choices=cases, help="Default: all.")
    parser.add_argument("--device", type=torch.device, default="cuda")
    parser.add_argument("--shrink", type=int, default=1, help="Divide the sizes by about this factor.")
    arguments = parser.parse_args()
    arguments.cases = arguments.cases or cases
    logging.disable(logging.WARNING)
    torch.manual_seed(0)
    return arguments


def measure_ms(call: Callable[[], object], device: torch.device, repeats: int = 15, budget_s: float = 0.5) -> float:
    """Return the median time until the device has finished. The first call compiles kernels, and does not count."""
    seconds: list[float] = []
    while len(seconds) < 4 or (len(seconds) <= repeats and sum(seconds[1:]) < budget_s):
        torch.get_device_module(device).synchronize()
        start = time.perf_counter()
        call()
        torch.get_device_module(device).synchronize()
        seconds.append(time.perf_counter() - start)
    return 1e3 * statistics.median(seconds[1:])


def print_row(*cells: object) -> None:
    texts = (f"{cell:.2f}" if isinstance(cell, float) else str(cell).replace("|", "\\|") for cell in cells)
    print("|", " | ".join(texts), "|", flush=True)


def print_header(*names: str) -> None:
    print_row(*names)
    print("|---" * len(names) + "|")


def print_machine(device: torch.device) -> None:
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device
    versions = f"Python {platform.python_version()}, torch {torch.__version__}"
    print(f"\n{name}, {versions}, kernels: {cuda.describe_device_kernels(device)}")
