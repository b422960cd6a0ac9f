"""Random vectors that differ between attackers."""

from collections.abc import Callable

import torch
from torch import Tensor

from byzflow.layout import Flat, Layout
from byzflow.passes import materialize_rows
from byzflow.rows import AnyRows, Mixed


def draw_vector_per_attacker(
    layout: Layout, f: int, draw: Callable[[], Tensor], transform: Callable[[Tensor, int], Tensor]
) -> list[Flat]:
    """Return f vectors, each from its own `draw()` of d numbers.

    Leaf k is `transform(part, k)`, where part has the numbers for that leaf.
    """
    answers = layout.empty(f)
    for answer in answers:
        parts = torch.split(draw(), [leaf.numel for leaf in layout.leaves])
        for k, (flat, part) in enumerate(zip(answer, parts, strict=True)):
            flat.copy_(transform(part.to(layout.device), k))
    return answers


def compute_mean_row(rows: AnyRows) -> Flat:
    """Return the mean of the rows that the attackers know."""
    mean = Mixed([rows], torch.full((1, rows.n), 1 / rows.n, dtype=torch.float64))
    return materialize_rows(mean)[0]
