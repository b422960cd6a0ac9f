"""The golden attack-search cases: the factor found does at least 0.95 of what the best on a dense grid does."""

from typing import Any

import pytest
import torch

import byzflow
from tests import golden


@pytest.mark.medium
@pytest.mark.parametrize(
    "case", [c for c in golden.load_cases() if c["kind"] == "attack-search"], ids=lambda c: c["id"]
)
def test_searching_attacks_match_the_golden_cases(case: dict[str, Any]) -> None:
    x = golden.load_rows(case)
    malicious = byzflow.attack(case["spec"], x, f=case["f"], against=case["against"])
    assert malicious.shape == (case["f"], case["d"])
    assert torch.equal(malicious, malicious[:1].expand_as(malicious))
    mean = x.double().mean(0)
    start, slope = (mean, -x.double().std(0)) if case["family"] == "alie" else (torch.zeros_like(mean), -mean)
    factor = float((malicious[0].double() - start) @ slope / (slope @ slope))
    assert abs(factor) <= case["limit"] * (1 + 1e-5)
    gap = torch.linalg.vector_norm(malicious[0].double() - start - factor * slope)
    assert gap <= case["rtol"] * case["scale"] + case["eps_out"] * torch.linalg.vector_norm(malicious[0].double())
    result = byzflow.aggregate(case["against"], torch.cat([x, malicious]), f=case["f"])
    damage = float(torch.linalg.vector_norm(result.double() - mean))
    assert damage >= case["min_ratio"] * case["objective"]
