"""Every golden case, through the public calls."""

from typing import Any

import pytest
import torch

import byzflow
from byzflow.errors import UnknownOperator
from tests import golden


def run_golden_case(case: dict[str, Any]) -> torch.Tensor:
    x, extras = golden.load_rows(case), golden.load_extras(case)
    if case["kind"] == "attack":
        return byzflow.attack(case["spec"], x, f=case["f"], **extras)
    return byzflow.aggregate(case["spec"], x, f=case["f"], **extras)


@pytest.mark.parametrize(
    "case", [c for c in golden.load_cases() if c["kind"] != "attack-search"], ids=lambda c: c["id"]
)
def test_results_match_the_golden_cases(case: dict[str, Any]) -> None:
    if case["expected"] == "error":
        with pytest.raises(byzflow.ByzflowError) as caught:
            run_golden_case(case)
        assert not isinstance(caught.value, UnknownOperator)
        return
    x = golden.load_rows(case)
    actual = run_golden_case(case)
    assert actual.dtype == x.dtype
    assert golden.describe_mismatch(case, actual) == ""
