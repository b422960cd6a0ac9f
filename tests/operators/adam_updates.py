"""Updates that resemble those of Adam, and an attack that concentrates one of them on a few coordinates."""

import math

import torch

MODEL_SIZE = 20_011  # enough for narrow fences, and no multiple of a tile


def draw_adam_updates(n, d=MODEL_SIZE, seed=0, dtype=torch.float64):
    """Return updates that move all coordinates alike, as four steps of Adam do."""
    noise = torch.randn(4, n + 1, d, generator=torch.Generator().manual_seed(seed), dtype=dtype)
    return 1e-3 * (noise[:, 1:] + 0.5 * noise[:, :1]).tanh().sum(0)


def concentrate_first_update(rows, count=200):
    """Return the rows, of which the first spends its length on `count` coordinates."""
    attacked = rows.clone()
    attacked[0] = 0
    attacked[0, :count] = rows[0].norm() / math.sqrt(count)
    return attacked
