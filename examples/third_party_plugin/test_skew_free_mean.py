"""Tests of a stateful plugin: the contract, and several rounds on a `RobustServer`."""

import pytest
import torch
from byzflow_skew_free_mean import SkewFreeMean

import byzflow
from byzflow.testing import check_operator


def make_updates(seed: int, stranger: str = "") -> dict[str, torch.Tensor]:
    """Return updates in which label skew is ten times as large as the shared signal. The stranger has no signal."""
    fixed = torch.Generator().manual_seed(0)
    noise = torch.Generator().manual_seed(seed)
    signal = torch.randn(10, 20, generator=fixed)
    mean_input = torch.randn(20, generator=fixed)
    updates = {}
    for name in "ABCDEFG":
        skew = 10 * torch.outer(torch.randn(10, generator=fixed), mean_input)
        updates[name] = skew + (name != stranger) * signal + 0.5 * torch.randn(10, 20, generator=noise)
    return updates


@pytest.mark.parametrize("f", [0, 1, 3])
def test_contract(f: int) -> None:
    check_operator(SkewFreeMean(f=f))


def test_it_excludes_a_client_that_label_skew_hides_and_readmits_it() -> None:
    server = byzflow.RobustServer("skew_free_mean", f=2)
    for seed in range(1, 8):
        outcome = server.aggregate(make_updates(seed, stranger="C"))
    assert list(outcome.excluded) == ["C"]
    assert outcome.weights["C"] == 0
    assert "without label skew" in str(byzflow.make_verdict(server))
    for seed in range(8, 20):
        outcome = server.aggregate(make_updates(seed))
    assert not outcome.excluded


def test_it_keeps_honest_clients() -> None:
    server = byzflow.RobustServer("skew_free_mean", f=2)
    assert not any(server.aggregate(make_updates(seed)).excluded for seed in range(1, 10))
