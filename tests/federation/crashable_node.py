"""A small node that kills its process at chosen calls, and exposes its whole state."""

import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from byzflow.federation.nodes import HonestNode


class CrashableNode(HonestNode):
    """Moves towards its own target, with momentum. Its gradient depends on the number of batches that it has read.

    Each of `crash_points` is "method:count", such as "apply_server_gradient:2" for that method's second call.
    There the process kills itself, or hangs if `hangs`. A file in `folder` ensures that each happens only once.
    """

    def __init__(
        self, id: int = 0, folder: str = "", crash_points: tuple[str, ...] = (), hangs: bool = False, d: int = 4
    ) -> None:
        self.target = torch.arange(d, dtype=torch.float64) * (id + 1)
        self.x, self.velocity = torch.zeros(d, dtype=torch.float64), torch.zeros(d, dtype=torch.float64)
        self.position = 0
        self.id, self.folder, self.crash_points, self.hangs = id, folder, crash_points, hangs
        self.calls: dict[str, int] = {}

    def crash_if_due(self, method: str) -> None:
        self.calls[method] = self.calls.get(method, 0) + 1
        crash_point = f"{method}:{self.calls[method]}"
        if crash_point not in self.crash_points:
            return
        try:
            (Path(self.folder) / f"{self.id}-{crash_point}").touch(exist_ok=False)
        except FileExistsError:
            return
        if self.hangs:
            time.sleep(3600)
        os.kill(os.getpid(), signal.SIGKILL)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        self.position += 1
        return torch.tensor(float(self.position)), torch.zeros(1)

    def honest_gradient(self, x: Tensor, y: Tensor) -> Tensor:
        self.crash_if_due("honest_gradient")
        return self.x - self.target + torch.sin(x.to(torch.float64) * (self.id + 1))

    def apply_server_gradient(self, gradient: Tensor) -> None:
        self.crash_if_due("apply_server_gradient")
        self.velocity = 0.9 * self.velocity + gradient
        self.x = self.x - 0.1 * self.velocity

    lr = 0.1

    def get_parameters(self) -> Tensor:
        return self.x.clone()

    def set_parameters(self, vector: Tensor) -> None:
        self.crash_if_due("set_parameters")
        self.x = vector.clone()

    def evaluate(self) -> dict[str, float]:
        self.crash_if_due("evaluate")
        return {"x": float(self.x.sum())}

    def digest(self) -> str:
        self.crash_if_due("digest")
        return str(self.x.tolist())

    def state(self) -> dict[str, Any]:
        self.crash_if_due("state")
        return {"vector": self.x.clone(), "velocity": self.velocity.clone(), "position": self.position}

    def load_state(self, state: dict[str, Any]) -> None:
        self.x, self.velocity, self.position = state["vector"].clone(), state["velocity"].clone(), state["position"]

    def get_pid(self) -> int:
        return os.getpid()


def count_open_files() -> int:
    """How many files this process has open."""
    return len(list(Path("/proc/self/fd").iterdir()))
