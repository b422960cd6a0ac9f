"""How byzflow is called, its passes one by one, and the ways to read the rows once."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

import byzflow
from benchmarks.speed.operators.workloads import Workload, extras_for
from byzflow.engine.passes.interface import compute_inner_products, materialize_rows, reduce_columns
from byzflow.gram import Gram
from byzflow.operators import Chain, CoordinateWise, Mixing, Operator
from byzflow.ranks import make_median_rule
from byzflow.rows import Mixed, Rows

Run = Callable[[Any], Any]


def operator(workload: Workload, same: str = "") -> Operator:
    """The workload's operator, or one that means the same as a peer's."""
    spec = (same or workload.spec).replace("{q}", str(dict(workload.settings).get("q", workload.n - workload.f)))
    if "{z" in spec:
        spec = spec.replace("{z!r}", repr(_byzpy_z(workload.n, workload.f)))
    return byzflow.parse(spec, f=workload.f)


def _byzpy_z(h: int, f: int) -> float:
    """The shift that ByzPy's `LittleAttack` finds for h honest rows."""
    n = h + f
    p = (n - (n // 2 + 1 - f)) / n
    return float(torch.special.ndtri(torch.tensor(p, dtype=torch.float64)))


def call(workload: Workload, rows: Sequence[Tensor], same: str = "") -> Run:
    """The one call that a user makes."""
    found, extras = operator(workload, same), extras_for(workload, rows)
    return lambda given: found(given, **extras)


def audited(workload: Workload, rows: Sequence[Tensor]) -> Run:
    """The same call with the audit, as Flower strategies, federations and gossip make it."""
    found, extras = operator(workload), extras_for(workload, rows)
    return lambda given: found.explain(given, **extras)


def reads() -> dict[str, Run]:
    """Ways to read every row once; the fastest here is the limit that others are measured by."""
    return {
        "torch.sum": lambda rows: [row.sum() for row in rows],
        "torch.dot": lambda rows: [torch.dot(row, row) for row in rows],
        "numpy.sum": lambda rows: [row.numpy().sum() for row in rows],
        "numpy.dot": lambda rows: [(array := row.numpy()).dot(array) for row in rows],
    }


def kind(workload: Workload) -> str:
    """What passes the rule needs: column, span, span with a column pivot, rows out, span and column, or other."""
    found = operator(workload)
    if found.kind == "span" and found.out_rows(workload.n) > 1:
        return "rows out"
    if found.kind == "coordinate":
        return "column"
    stages = found.stages if isinstance(found, Chain) else (found,)
    pivots = any(stage.pivots for stage in stages if isinstance(stage, Mixing))
    if found.kind == "span":
        return "span with a column pivot" if pivots else "span"
    return "span and column" if found.kind == "span, then coordinate" and not pivots else "other"


def passes(workload: Workload, rows: Sequence[Tensor]) -> dict[str, Run]:
    """The passes that the rule is made of, each on its own: what its time is compared with."""
    found, what = operator(workload), kind(workload)
    if what in ("column", "other") or isinstance(found, byzflow.Attack):
        return {}
    wrapped = Rows.of(list(rows))
    runs: dict[str, Run] = {"gram": lambda _: compute_inner_products(wrapped, [])}
    if workload.group in ("forms", "clients"):
        mean = Mixed([wrapped], torch.full((1, wrapped.n), 1 / wrapped.n, dtype=torch.float64))
        runs["combine"] = lambda _: materialize_rows(mean)
    if what == "span with a column pivot":
        runs["network"] = lambda _: reduce_columns(
            wrapped, make_median_rule(wrapped.n), rule=make_median_rule(wrapped.n)
        )
    if what == "rows out":
        mixed_out = Mixed([wrapped], _mixing(Chain((found, byzflow.parse("mean"))), wrapped))
        runs["mix"] = lambda _: materialize_rows(mixed_out)
    if what == "span and column":
        mixing = _mixing(found, wrapped)
        mixed = Mixed([wrapped], mixing)
        last = found.stages[-1] if isinstance(found, Chain) else found
        assert isinstance(last, CoordinateWise)
        rule = last.rule(len(mixing))
        like = wrapped.take([i % wrapped.n for i in range(len(mixing))])
        columns = last.columns
        runs["mix"] = lambda _: materialize_rows(mixed)
        runs["network"] = lambda _: reduce_columns(like, columns, rule=rule)
    return runs


def kernels(rows: Sequence[Tensor], f: int) -> dict[str, Run]:
    """Every kernel, for the gain of a second thread."""
    wrapped = Rows.of(list(rows))
    n = wrapped.n
    mixing = _mixing(byzflow.parse("nnm | median", f=f), wrapped)
    mixed, one = Mixed([wrapped], mixing), Mixed([wrapped], mixing.mean(0, keepdim=True))
    found: dict[str, Run] = {"gram": lambda _: compute_inner_products(wrapped, [])}
    found |= {"combine": lambda _: materialize_rows(one), "mix": lambda _: materialize_rows(mixed)}
    for name in ("median", "trimmed_mean", "meamed", "phocas"):
        rule = byzflow.parse(name, f=f)
        assert isinstance(rule, CoordinateWise)
        found[name] = lambda _, rule=rule: reduce_columns(wrapped, rule.columns, rule=rule.rule(n))
    found["mix and rank"] = lambda _: reduce_columns(mixed, make_median_rule(n), rule=make_median_rule(n))
    return found


def _mixing(found: Operator, rows: Rows) -> Tensor:
    """The weights (m, n) that the last stage's column rule sees the rows through."""
    inner, _ = compute_inner_products(rows, [])
    gram, mixing = Gram(inner, rows.n, source=rows), None
    stages = found.stages[:-1] if isinstance(found, Chain) else (found,)
    for stage in stages:
        assert isinstance(stage, Mixing)
        weights = stage.weights(gram)
        full = gram.affine(weights)[:, : gram.origin]
        mixing = full if mixing is None else full @ mixing
        gram = gram.mixed(weights)
    assert mixing is not None
    return mixing
