"""The thread counts and rank rules with which the kernels are tested."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from byzflow.ranks import ClampedMean, MeanPlusDeviation, NearestMean, RankMean, make_median_rule


@contextmanager
def use_torch_threads(count: int) -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def list_rank_rules(n: int) -> list[RankMean]:
    f = (n - 1) // 3
    nearest = NearestMean(*make_median_rule(n).ranks(n), n - f)
    return [make_median_rule(n), RankMean(f, n - f), ClampedMean(f, n - f), nearest, MeanPlusDeviation(0, 0, 0, -0.5)]
