import pytest
import torch
from byzflow_midpoint import Midpoint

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
