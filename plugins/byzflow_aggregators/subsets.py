"""All subsets of the rows of one size, in batches, up to a limit."""

from collections.abc import Iterator
from itertools import combinations, islice
from math import comb

import torch
from torch import Tensor

from byzflow.errors import LimitExceeded

SUBSETS_PER_BATCH = 4096


def iterate_subset_batches(operator: str, n: int, size: int, limit: int) -> Iterator[Tensor]:
    """Yield index tensors (at most SUBSETS_PER_BATCH, size) in lexical order.

    Raises LimitExceeded if there are more than `limit` subsets.
    """
    count = comb(n, size)
    if count > limit:
        problem = f"{count:,} subsets of {size} of {n} updates exceed limit={limit:,}"
        raise LimitExceeded(f"{operator}: {problem}: raise the limit, or use 'auto'")
    all_subsets = combinations(range(n), size)
    while batch := list(islice(all_subsets, SUBSETS_PER_BATCH)):
        yield torch.tensor(batch)
