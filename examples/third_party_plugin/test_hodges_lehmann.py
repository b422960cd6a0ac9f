"""Tests of a plugin: the contract of every byzflow operator, and the aggregator's own mathematics."""

import pytest
import torch
from byzflow_hodges_lehmann import HodgesLehmann

import byzflow
from byzflow.testing import check_operator


@pytest.mark.parametrize("f", [0, 1, 3])
def test_contract(f: int) -> None:
    check_operator(HodgesLehmann(f=f))


def test_by_hand() -> None:
    # pair means of 0, 1, 5: 0, 0.5, 1, 2.5, 3, 5; with 9 there are also 4.5, 5, 7, 9
    assert HodgesLehmann()(torch.tensor([[0.0], [1], [5]])).item() == 1.75
    assert HodgesLehmann()(torch.tensor([[0.0], [1], [5], [9]])).item() == 3.75


@pytest.mark.parametrize("f", [1, 2, 5])
def test_liars_cannot_leave_the_honest_range(f: int) -> None:
    n = HodgesLehmann(f=f).min_senders
    honest = torch.randn(n - f, 100, generator=torch.Generator().manual_seed(f))
    malicious = torch.full((f, 100), 1e30)
    value = HodgesLehmann(f=f)(torch.cat([honest, malicious]))
    assert (value <= honest.max(0).values).all()
    too_few = torch.cat([honest[1:], malicious])
    assert (HodgesLehmann()(too_few) > 1e20).all()  # one honest update too few, and no check
    with pytest.raises(byzflow.ByzflowError, match=f"needs at least {n} senders, got {n - 1}"):
        HodgesLehmann(f=f)(too_few)


def test_by_name_in_a_chain() -> None:
    rows = torch.randn(10, 5)
    assert torch.allclose(byzflow.aggregate("arc | hl", rows, f=0), HodgesLehmann()(rows))
