"""The goals of speed and memory, and how far a run meets them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from benchmarks.figures import (
    NONE,
    Record,
    Table,
    audit_cost,
    extra,
    fastest_run,
    kernel_names,
    median,
    models,
    passes,
    quotient,
    server_steps,
    share_of_peak,
    speed_up,
    to_read,
)
from benchmarks.flower_step import STRATEGIES
from benchmarks.workloads import COMPARED, COMPARED_SHAPES, SHOWN_SHAPE, SMALL_SHAPE

ROBUST = tuple(name for name in STRATEGIES if name != "mean")
COLUMN_RULES = ("median", "trimmed_mean", "meamed", "phocas")
LIMITS = {
    "": "not known",
    "convert": "each row is measured, converted to float64 and centred before its products",
    "double": "sums are float64, so that close rows keep their distances; peers sum in float32",
    "network": "comparisons overlap only in part with reading, and grow as n log² n",
    "call": "checks of rows and NaN, and n x n work, are fixed costs in Python; iterations run until they converge",
    "more": "the answer goes to new memory, and some rules read coordinates again, or draw noise",
    "steps": "each step is n x n work in Python",
    "square": "n x n matrices in float64, and samples of coordinates, do not shrink with d",
    "audit": "column rules rank a sample of columns again, and rules with a state compute it",
    "threads": "the threads share the way to memory, and the second one starts later",
    "arrays": "each array of each reply has a fixed cost, which counts most for small arrays",
}
"""The known reasons for which a goal is missed."""


class Figure(NamedTuple):
    """A measured figure, and what it belongs to."""

    value: float
    where: str


def goals(record: Record) -> Table:
    """Each goal with the worst figure, the number of figures that meet it, and the limit where some do not."""
    rules = [w for w in record["workloads"] if w["group"] == "operators"]
    small = [w for w in rules if (w["n"], w["d"]) == SMALL_SHAPE]
    usual = [w for w in rules if (w["n"], w["d"]) != SMALL_SHAPE]
    compared = [w for w in rules if (w["n"], w["d"]) in COMPARED_SHAPES]
    column = [w for w in usual if w["name"] in COLUMN_RULES]
    few = [w for w in column if w["n"] <= 32]
    span = [w for w in usual if w["kind"] in ("span", "span with a column pivot", "rows out")]
    first = [w for w in span if (w["n"], w["d"]) == SHOWN_SHAPE]
    krum, nnm = ([w for w in compared if name in w["name"]] for name in ("multi_krum", "nnm |"))
    lines = [
        _least(
            "Gram, n >= 29: share of the peak",
            0.6,
            _figures([w for w in krum if w["n"] >= 29], share_of_peak),
            "convert",
        ),
        _least(
            "Gram, n >= 50: share of the peak",
            0.7,
            _figures([w for w in krum if w["n"] >= 50], share_of_peak),
            "convert",
        ),
        _least("multi_krum: ahead of the fastest peer", 1.8, _figures(krum, speed_up), "double"),
        _least("chains with nnm: ahead", 8, _figures(nnm, speed_up), "double"),
        _least("column rules: ahead", 20, _figures(column, speed_up), "network"),
        _least(
            "these three kinds, 10 x 1,000: ahead",
            1,
            _figures([w for w in small if w["name"] in COMPARED], speed_up),
            "call",
        ),
        _least(
            "other rules, 10 x 1,000: ahead",
            1,
            _figures([w for w in small if w["name"] not in COMPARED], speed_up),
            "call",
        ),
        _most("krum, 10 x 1,000: ms", 0.3, _milliseconds(small, "krum"), "call"),
        _most("median, 10 x 1,000: ms", 0.2, _milliseconds(small, "median"), "call"),
        _most("column rules, n <= 32: time of one read", 1.5, _figures(few, to_read), "network"),
        _least("column rules, n <= 32: ahead", 30, _figures(few, speed_up), "network"),
        _most("span rules and chains: Gram pass + one read", 1.3, _figures(span, _to_passes), "more"),
        _most("the same: 100 steps of centred clipping, to 10", 1.3, _steps(usual), "steps"),
        _least("span rules and chains, 10 x 1,000,000: ahead", 8, _figures(first, speed_up), "double"),
        _most(
            "chains ending in a column rule: Gram + mixing + network",
            1.3,
            _figures([w for w in usual if w["kind"] == "span and column"], _to_passes),
            "square",
        ),
        _most("peak extra memory, of the input", 0.1, _figures(usual, lambda w: extra(w, "byzflow")), "square"),
        _most("nnm | trimmed_mean, 1,000 x 5,000: time of a float64 product", 2, _to_products(rules), "square"),
        _most("the audit: of a tenth of the rule, or of 0.3 ms", 1, _figures(rules, audit_cost), "audit"),
        _least("two threads, kernels above 1.5 reads: gain", 1.7, _gains(record), "threads"),
        _most("growth by d: exponent", 1.05, _exponents(record, "growth-d")),
        _most("growth by n: exponent", 2.05, _exponents(record, "growth-n")),
        _most("Gram pass, to the float64 product of a stacked copy", 1.0, _to_product(record), "convert"),
        _least("ByzPy's own list: ahead", 1.0, _byzpy_lead(record), "double"),
        _most(
            "Flower server's step: CPU time, of FedAvg's",
            1,
            _figures(server_steps(record, "mean"), _to_flower),
            "arrays",
        ),
        _most(
            "the same, of Flower's robust strategies'",
            0.5,
            _figures(server_steps(record, *ROBUST), _to_flower),
            "arrays",
        ),
        _most(
            "the same: extra memory, of a model",
            1.5,
            _figures(server_steps(record), lambda w: models(w, "byzflow")),
            "arrays",
        ),
    ]
    return Table("Goals", ["goal", "bound", "met", "worst", "where", "limit"], lines)


def _goal(what: str, bound: float, figures: Sequence[Figure], limit: str = "", *, least: bool) -> list[str]:
    wanted = f"{'>=' if least else '<='} {bound:g}"
    if not figures:
        return [what, wanted, "not measured", NONE, NONE, NONE]
    met = sum(each.value >= bound if least else each.value <= bound for each in figures)
    worst = min(figures) if least else max(figures)
    state, why = ("yes", NONE) if met == len(figures) else (f"{met} of {len(figures)}", LIMITS[limit])
    return [what, wanted, state, f"{worst.value:.3g}", worst.where, why]


_least, _most = partial(_goal, least=True), partial(_goal, least=False)


def _figures(workloads: Iterable[Record], value: Callable[[Record], float | None]) -> list[Figure]:
    pairs = [(value(w), w) for w in workloads]
    return [Figure(found, f"{w['name']}, {_where(w)}") for found, w in pairs if found is not None]


def _where(workload: Record) -> str:
    arrays = f" in {workload['leaves']} arrays" if workload["group"] == "flower" else ""
    return f"{workload['n']} x {workload['d']:,}{arrays}"


def _to_passes(workload: Record) -> float | None:
    return quotient(median(workload, "byzflow"), passes(workload)[0])


def _milliseconds(rules: Sequence[Record], name: str) -> list[Figure]:
    found = [w for w in rules if w["name"] == name]
    return _figures(found, lambda w: None if (seconds := median(w, "byzflow")) is None else 1e3 * seconds)


def _to_products(rules: Sequence[Record]) -> list[Figure]:
    found = [w for w in rules if w["n"] >= 1000 and w["name"] == "nnm | trimmed_mean"]
    return _figures(found, lambda w: quotient(median(w, "byzflow"), median(w, "gemm float64")))


def _steps(rules: Sequence[Record]) -> list[Figure]:
    ten = {(w["n"], w["d"]): median(w, "byzflow") for w in rules if w["name"] == "centered_clipping"}
    many = [w for w in rules if w["name"] == "centered_clipping, 100 steps"]
    return _figures(many, lambda w: quotient(median(w, "byzflow"), ten.get((w["n"], w["d"]))))


def _gains(record: Record) -> list[Figure]:
    found = []
    for run in record["threads"]:
        read = fastest_run(run, "read 1")
        for name in kernel_names(run):
            one, two = (fastest_run(run, f"{name} {count}") for count in (1, 2))
            if one > 1.5 * read:
                found.append(Figure(one / two, f"{name}, {run['n']} x {run['d']:,}"))
    return found


def _exponents(record: Record, group: str) -> list[Figure]:
    from benchmarks.plot import LARGE, lines, slope

    slopes = {rule: slope(p, LARGE[group]) for (rule, name), p in lines(record, group).items() if name == "byzflow"}
    return [Figure(value, rule) for rule, value in slopes.items() if value is not None]


def _to_product(record: Record) -> list[Figure]:
    found = [w for w in record["workloads"] if w["group"] == "growth-n" and w["n"] >= 32]
    return _figures(found, lambda w: quotient(median(w, "gram"), median(w, "gemm float64")))


def _byzpy_lead(record: Record) -> list[Figure]:
    return _figures([w for w in record["workloads"] if w["group"] == "byzpy" and w["listed"]], speed_up)


def _to_flower(workload: Record) -> float | None:
    return quotient(median(workload, "byzflow"), median(workload, "flower"))
