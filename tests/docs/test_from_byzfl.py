"""The table of docs/from_byzfl.md: what stands in one line gives the same result in both libraries."""

from typing import Any

import pytest
import torch

import byzflow
from tests.operators.peers import describe_missing_libraries, import_other_library

pytestmark = pytest.mark.skipif(bool(describe_missing_libraries()), reason=describe_missing_libraries())


@pytest.mark.parametrize(
    ("name", "arguments", "spec"),
    [
        ("Average", {}, "mean"),
        ("TrMean", {"f": 2}, "trimmed_mean"),
        ("Krum", {"f": 2}, "krum"),
        ("MultiKrum", {"f": 2}, "multi_krum"),
        ("CenteredClipping", {"m": None, "L": 1, "tau": 100.0}, "centered_clipping(tau=100)"),
    ],
)
def test_aggregators(name: str, arguments: dict[str, Any], spec: str) -> None:
    updates = torch.randn(10, 50, generator=torch.Generator().manual_seed(0))
    theirs = getattr(import_other_library("byzfl.aggregators"), name)(**arguments)(updates)
    torch.testing.assert_close(byzflow.aggregate(spec, updates, f=2, preset="byzfl"), theirs)


@pytest.mark.parametrize(
    ("name", "arguments", "spec"),
    [
        ("SignFlipping", {}, "sign_flip"),
        ("InnerProductManipulation", {"tau": 3.0}, "ipm(tau=3)"),
        ("ALittleIsEnough", {"tau": 1.5}, "alie(z=1.5, negative=false)"),
    ],
)
def test_attacks(name: str, arguments: dict[str, Any], spec: str) -> None:
    honest = torch.randn(8, 50, generator=torch.Generator().manual_seed(0))
    theirs = getattr(import_other_library("byzfl.attacks"), name)(**arguments)(honest)
    ours = byzflow.attack(spec, honest, f=2)
    assert ours.shape == (2, 50)
    torch.testing.assert_close(ours[0], theirs)
