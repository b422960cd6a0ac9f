import pytest
import torch
from byzflow_midpoint import Midpoint
from byzflow_midpoint_attack import MidpointAttack
from byzflow_midpoint_stateful import MidpointStateful

import byzflow
from byzflow.testing import check_operator


@pytest.mark.parametrize("f", [0, 1, 3])
def test_it_keeps_the_promises_of_every_operator(f: int) -> None:
    check_operator(Midpoint(f=f))


def test_a_malicious_update_leaves_the_result_among_the_honest_ones() -> None:
    updates = torch.tensor([[1.0], [2.0], [3.0], [1e30]])
    assert 1 <= Midpoint(f=1)(updates).item() <= 3


def test_its_name_works_in_a_chain() -> None:
    updates = torch.tensor([[1.0], [2.0], [3.0], [1e30]])
    assert byzflow.aggregate("nnm | byzflow_midpoint", updates, f=1).item() < 4


@pytest.mark.parametrize("operator", [MidpointStateful(f=1), MidpointAttack(f=1)], ids=str)
def test_the_other_operators_keep_them_too(operator: byzflow.Operator) -> None:
    check_operator(operator)


def test_the_stateful_aggregator_remembers_an_outlier() -> None:
    server = byzflow.RobustServer(MidpointStateful(f=1))
    server.aggregate({"a": torch.ones(2), "b": torch.ones(2), "c": torch.full((2,), 100.0)})
    outcome = server.aggregate({"a": torch.zeros(2), "b": torch.ones(2), "c": torch.ones(2)})
    assert outcome.weights["c"] == 0


def test_the_attack_waits() -> None:
    attack, honest = MidpointAttack(f=1, delay=2, scale=3), torch.ones(4, 1)
    assert [attack(honest, round=round).item() for round in range(3)] == [1, 1, -3]
