"""`layerwise` applies an aggregator to each layer separately."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.errors import ExtraError, NotEnoughSenders, SpecError

Row = dict[str, Tensor]


def draw_layered_rows(n: int = 9, seed: int = 0) -> list[Row]:
    g = torch.Generator().manual_seed(seed)
    shapes = {"w": (8, 5), "b": (7,), "empty": (0, 3), "s": ()}
    return [{k: torch.randn(s, generator=g, dtype=torch.float64) for k, s in shapes.items()} for _ in range(n)]


def stack_layer(x: list[Row], name: str) -> Tensor:
    return torch.stack([row[name].flatten() for row in x])


SPECS = ["krum", "geometric_median", "median", "nnm | trimmed_mean", "bulyan(f=1)", "aksel", "multi_krum"]


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("spec", SPECS)
def test_each_layer_is_aggregated_separately(spec: str) -> None:
    x = draw_layered_rows()
    operator = byzflow.parse(f"layerwise(rule={spec})", f=2)
    actual, outcome = operator(x), operator.explain(x)
    share = torch.zeros(9, dtype=torch.float64)
    for name in ("w", "b", "s"):
        alone = byzflow.parse(spec, f=2).explain(stack_layer(x, name))
        torch.testing.assert_close(actual[name].flatten(), alone.value, rtol=1e-12, atol=1e-12)
        assert alone.weights is not None
        share += alone.weights * actual[name].numel() / 48
    assert torch.equal(outcome.value["w"], actual["w"])
    assert actual["empty"].shape == (0, 3)
    assert outcome.weights is not None
    torch.testing.assert_close(outcome.weights, share)


def test_layerwise_detects_an_attack_on_a_small_layer() -> None:
    g = torch.Generator().manual_seed(1)
    x = [{"w": torch.randn(200, 100, generator=g).double(), "b": row["b"]} for row in draw_layered_rows()]
    for row in x[:2]:
        row["b"] = row["b"] + 3
    whole = byzflow.parse("multi_krum", f=2).explain(x)
    by_layer = byzflow.parse("layerwise(rule=multi_krum)", f=2)(x)
    assert whole.weights is not None
    assert float(whole.weights[:2].sum()) > 0  # hidden behind the large layer
    assert float((by_layer["b"] - stack_layer(x[2:], "b").mean(0)).abs().max()) < 1


@pytest.mark.parametrize("rule", ["krum", "median", "nnm | trimmed_mean"])
def test_layerwise_works_after_a_pre_aggregator(rule: str) -> None:
    x = draw_layered_rows()
    outcome = byzflow.parse(f"nnm | layerwise(rule={rule})", f=2).explain(x)
    flat = torch.cat([stack_layer(x, name) for name in ("w", "b", "s")], dim=1)
    mixed = byzflow.aggregate("nnm", flat, f=2)
    mixed_rows = [
        {"w": m[:40].view(8, 5), "b": m[40:47], "empty": torch.empty(0, 3).double(), "s": m[47]} for m in mixed
    ]
    expected = byzflow.aggregate(f"layerwise(rule={rule})", mixed_rows, f=2)
    for name in ("w", "b", "s"):
        torch.testing.assert_close(outcome.value[name], expected[name])
    assert outcome.weights is not None
    assert float(outcome.weights.sum()) == pytest.approx(1)


def test_a_row_with_nan_in_one_layer_is_rejected_from_all() -> None:
    x = draw_layered_rows()
    x[4]["s"] = torch.tensor(torch.nan, dtype=torch.float64)
    outcome = byzflow.parse("layerwise(rule=multi_krum)", f=2).explain(x)
    assert outcome.rejected == (4,)
    assert outcome.operator == "layerwise(rule=multi_krum(f=2))"
    finite_rows = [row for i, row in enumerate(x) if i != 4]
    torch.testing.assert_close(
        outcome.value["w"], byzflow.aggregate("layerwise(rule=multi_krum)", finite_rows, f=2)["w"]
    )


def test_vectors_and_state_go_through() -> None:
    x = draw_layered_rows()
    server: Any = {name: value + 1 for name, value in x[0].items()}
    rule = byzflow.parse("layerwise(rule=fltrust)")
    x = [{name: value + 1 for name, value in row.items() if name != "empty"} for row in x]
    server.pop("empty")
    actual = rule(x, server=server)
    expected = byzflow.aggregate("fltrust", stack_layer(x, "b"), server=server["b"])
    torch.testing.assert_close(actual["b"], expected)
    with pytest.raises(ExtraError, match="pass server="):
        rule(x)
    clip = byzflow.parse("layerwise(rule=centered_clipping(tau=1))")
    first = clip.explain(x)
    second = clip.explain(x, **first.state)
    expected = byzflow.aggregate("centered_clipping(tau=1)", stack_layer(x, "w"), center=first.value["w"].flatten())
    torch.testing.assert_close(second.value["w"].flatten(), expected)
    assert byzflow.parse("layerwise(rule=bucketing | median)").explain(x).state == {"round": 1}


def test_other_kinds_of_row_and_dtypes() -> None:
    x = [{name: value.numpy().astype(np.float16) for name, value in row.items()} for row in draw_layered_rows()]
    actual = byzflow.aggregate("layerwise(rule=krum)", x, f=2)
    assert isinstance(actual["w"], np.ndarray)
    assert actual["w"].dtype == np.float16
    assert actual["s"].shape == ()


def test_nonfinite_keep_applies_to_each_layer() -> None:
    x = draw_layered_rows()
    x[0]["b"][2] = torch.nan
    actual = byzflow.aggregate("layerwise(rule=krum)", x, f=2, nonfinite="keep")
    assert all(bool(torch.isfinite(value).all()) for value in actual.values())


def test_layerwise_rejects_unsupported_rules() -> None:
    for spec in ("nnm", "ipm", "foolsgold", "clipped_clustering"):
        with pytest.raises(SpecError, match="layerwise"):
            byzflow.parse(f"layerwise(rule={spec})", f=2)
    with pytest.raises(NotEnoughSenders, match="needs at least 7"):
        byzflow.aggregate("layerwise(rule=krum)", draw_layered_rows(6), f=2)
    assert str(byzflow.parse("layerwise(rule=nnm | krum)", f=1)) == "layerwise(rule=nnm(f=1) | krum(f=1))"
