"""A Red program in a ring, whose nodes kill their own workers in chosen rounds."""

import os
import signal
from pathlib import Path
from typing import Any

import torch

from byzflow_compat.red import FederatedBase, FederatedNode, VirtualNode, remote

ROUNDS = 6


@remote(max_restarts=1)
class AveragingNode(FederatedNode):
    """Averages a number with its neighbours. `config` is a folder, and the round of each crash of node 1."""

    def build(self) -> None:
        folder, self.crash_rounds = self.config
        self.restart_count = len(list(Path(folder).glob(f"{self.id}-*")))
        Path(folder, f"{self.id}-{self.restart_count}").touch()
        self.x = torch.tensor([float(self.id) ** 2])

    def train(self, resumes: bool = False, timeout: float | None = None) -> dict[str, Any]:
        first = self.version if resumes else 0
        if first:
            self.x = self.versions.pull()["model"]["x"]
        received_messages = []
        for t in range(first, ROUNDS):
            self.send("x", self.x, round=t)
            messages = []
            for _ in self.neighbors:
                messages.append(self.receive(block=True, timeout=timeout, type="x", round=t))
                if self.id == 1 and self.crash_rounds[self.restart_count : self.restart_count + 1] == [
                    t
                ]:  # with one message taken
                    os.kill(os.getpid(), signal.SIGKILL)
            received_messages = sorted(
                (message for message in messages if message), key=lambda message: message.sender_id
            )
            self.x = torch.stack([self.x, *(message.body for message in received_messages)]).mean(0)
            self.update_version(x=self.x)
        unread = self.receive(type="x")
        return {
            "x": float(self.x),
            "pid": os.getpid(),
            "heard": [m.sender_id for m in received_messages],
            "unread": unread,
        }

    def test(self, phase: str) -> float:
        return float(self.x)


def make_ring_federation(folder: Path, crash_rounds: list[int], nodes: int = 4, **options: Any) -> FederatedBase:
    folder.mkdir()
    virtual = [VirtualNode(AveragingNode, id, "train-eval", (str(folder), crash_rounds)) for id in range(nodes)]
    return FederatedBase(virtual, "ring", **options)


def count_node_starts(folder: Path, node: int) -> int:
    return len(list(folder.glob(f"{node}-*")))


def compute_crash_free_averages(nodes: int = 4) -> list[float]:
    """Return the numbers after all rounds without a death."""
    x = torch.arange(float(nodes)) ** 2
    for _ in range(ROUNDS):
        x = (x + x.roll(1) + x.roll(-1)) / 3
    return x.tolist()
