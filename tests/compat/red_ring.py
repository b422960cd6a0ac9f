"""A Red program in a ring, whose nodes kill their own workers in chosen rounds."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import torch

from byzflow_compat.red import FederatedBase, FederatedNode, VirtualNode, remote

ROUNDS = 6


@remote(max_restarts=1)
class Averager(FederatedNode):
    """Averages a number with its neighbours. `config` is a folder, and the rounds in which each life of node 1 ends."""

    def build(self) -> None:
        folder, self.deaths = self.config
        self.life = len(list(Path(folder).glob(f"{self.id}-*")))
        Path(folder, f"{self.id}-{self.life}").touch()
        self.x = torch.tensor([float(self.id) ** 2])

    def train(self, resumes: bool = False, timeout: float | None = None) -> dict[str, Any]:
        first = self.version if resumes else 0
        if first:
            self.x = self.versions.pull()["model"]["x"]
        heard = []
        for t in range(first, ROUNDS):
            self.send("x", self.x, round=t)
            messages = []
            for _ in self.neighbors:
                messages.append(self.receive(block=True, timeout=timeout, type="x", round=t))
                if self.id == 1 and self.deaths[self.life : self.life + 1] == [t]:  # with one message taken
                    os.kill(os.getpid(), signal.SIGKILL)
            heard = sorted((message for message in messages if message), key=lambda message: message.sender_id)
            self.x = torch.stack([self.x, *(message.body for message in heard)]).mean(0)
            self.update_version(x=self.x)
        unread = self.receive(type="x")
        return {"x": float(self.x), "pid": os.getpid(), "heard": [m.sender_id for m in heard], "unread": unread}

    def test(self, phase: str) -> float:
        return float(self.x)


def make_ring(folder: Path, deaths: list[int], nodes: int = 4, **options: Any) -> FederatedBase:
    folder.mkdir()
    virtual = [VirtualNode(Averager, id, "train-eval", (str(folder), deaths)) for id in range(nodes)]
    return FederatedBase(virtual, "ring", **options)


def count_lives(folder: Path, node: int) -> int:
    return len(list(folder.glob(f"{node}-*")))


def compute_result(nodes: int = 4) -> list[float]:
    """Return the numbers after all rounds without a death."""
    x = torch.arange(float(nodes)) ** 2
    for _ in range(ROUNDS):
        x = (x + x.roll(1) + x.roll(-1)) / 3
    return x.tolist()
