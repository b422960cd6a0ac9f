"""Attacks that send each receiver its own model: the honest mean of its neighbourhood, moved in a harmful direction."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np

SEARCHED_LENGTHS = (0.4, 0.7, 0.9, 1.1, 1.5, 2.5, 4.0)
Aim = Literal["back", "shrink", "apart", "noise"]
Mix = Callable[[np.ndarray], np.ndarray]
"""The receivers' results for candidates of the attackers' model: (candidates, receivers, d) to the same shape."""


@dataclass(frozen=True)
class Attack:
    """A direction, and lengths in units of the farthest honest model. Of several, each receiver gets the worst one."""

    aim: Aim | None
    """None for attackers that only train on flipped labels."""
    lengths: tuple[float, ...] = SEARCHED_LENGTHS

    @property
    def is_fixed(self) -> bool:
        return self.aim is None or len(self.lengths) == 1

    def mislead(self, rows: np.ndarray, is_false: np.ndarray, directions: np.ndarray, mix: Mix) -> np.ndarray:
        """Return the results of receivers with these rows, (receivers, n, d). Attackers send those with `is_false`."""
        is_honest = ~is_false[..., None]
        mean = (rows * is_honest).sum(1, keepdims=True) / is_honest.sum(1, keepdims=True, dtype=np.float32)
        farthest = np.linalg.norm((rows - mean) * is_honest, axis=2).max(1)
        steps = directions * (farthest / (np.linalg.norm(directions, axis=1) + 1e-20))[:, None]
        results = mix(np.array([mean[:, 0] + length * steps for length in self.lengths]))
        harms = np.einsum("crd,rd->cr", results, directions)
        worst: np.ndarray = results[harms.argmax(0), range(len(rows))]
        return worst


def compute_directions(aim: Aim, starts: np.ndarray, trained: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Return the direction for each node, (nodes, d), from the models before and after the local steps."""
    if aim == "back":
        return np.tile((starts - trained).mean(0), (len(starts), 1))
    if aim == "shrink":
        return -starts
    if aim == "apart":
        return starts - starts.mean(0) + 1e-6 * random.standard_normal(starts.shape, np.float32)
    return random.standard_normal(starts.shape, np.float32)


ATTACKS = {
    "flipped labels": Attack(None),
    "noise, 10 times": Attack("noise", (10.0,)),
    "back, 2 times": Attack("back", (2.0,)),
    "back, searched": Attack("back"),
    "shrink, searched": Attack("shrink"),
    "apart, searched": Attack("apart"),
}
