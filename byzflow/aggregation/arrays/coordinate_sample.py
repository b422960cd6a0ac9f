"""The coordinates on which a server compares directions. The benchmark's omniscient attacker avoids them."""

import numpy as np

from byzflow.engine.array_passes import Indices

SAMPLE_COORDINATES = 1024


def choose_sample(sizes: Indices, generator: np.random.Generator) -> tuple[Indices, Indices]:
    """Return up to 1,024 coordinates of arrays of these sizes for `pick_values`, one from each of equal stretches."""
    ends = np.cumsum(sizes)
    count = min(int(ends[-1]), SAMPLE_COORDINATES)
    stretches = np.arange(count + 1)
    borders = stretches * ends[-1] // max(count, 1)
    coordinates = borders[:-1] + (generator.random(count) * np.diff(borders)).astype(np.int64)
    arrays = ends.searchsorted(coordinates, "right")
    return arrays, coordinates - (ends - sizes)[arrays]
