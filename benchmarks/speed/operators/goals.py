"""The goals of speed and memory, and how far a run meets them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from benchmarks.speed.operators.figures import (
    NONE,
    Record,
    Table,
    audit_cost,
    divide_times,
    extra,
    fastest_peer,
    fastest_run,
    kernel_names,
    median,
    milliseconds,
    models,
    passes,
    quotient,
    select_group,
    server_steps,
    share_of_peak,
    speed_up,
    to_read,
)
from benchmarks.speed.operators.flower_step import STRATEGIES
from benchmarks.speed.operators.workloads import ARRAYS, COMPARED_SHAPES, DEFAULT, HALVES, SHOWN_SHAPE, SMALL_SHAPE

ROBUST = tuple(name for name in STRATEGIES if name != "mean")
COLUMN_RULES = ("median", "trimmed_mean", "meamed", "phocas")
SPAN = ("span", "span with a column pivot", "rows out")
LIMITS = {
    "": "not known",
    "convert": "each row is measured, converted to float64 and centred before its products",
    "double": "sums are float64, so that close rows keep their distances; peers sum in float32",
    "network": "comparisons overlap only in part with reading, and grow as n log² n",
    "call": "checks of rows and weights, and small NumPy operations, are fixed costs in Python; for mean, the checks "
    "take half of the call, and the peer's torch.stack makes them in C++",
    "more": "the answer goes to new memory, and some rules read coordinates again, or draw noise",
    "widen": "16-bit values are widened before the same arithmetic as for float32",
    "leaves": "Python checks each of the 2,200 tensors and reads its address for both passes, and makes 200 results",
    "steps": "each step is n x n work in Python",
    "square": "n x n matrices in float64, and samples of coordinates, do not shrink with d",
    "audit": "column rules rank a sample of columns again, and rules with a state compute it",
    "threads": "the threads share the way to memory, and the second one starts later",
    "arrays": "each array of each reply has a fixed cost, which counts most for small arrays",
}
"""The known reasons for which a goal is missed."""


MOST_LISTED = 4  # figures of one goal; of more, the missed ones are shown, or only the worst


class Figure(NamedTuple):
    """A measured figure, what it belongs to, and the times of the same run that limit it."""

    value: float
    where: str
    limit: str = ""


def goals(record: Record) -> Table:
    """Return each goal with its figures, the number of figures that meet it, and the limit where some do not."""
    lines = [*_input_goals(record), *_peer_goals(record), *_machine_goals(record), *_server_goals(record)]
    return Table("Goals", ["goal", "bound", "met", "measured", "limit"], lines)


def _input_goals(record: Record) -> Iterator[list[str]]:
    """Yield the goals for half precision, named arrays and many clients."""
    forms = select_group(record, "forms")
    default, column = ([w for w in forms if w["name"] == name] for name in (DEFAULT, "median"))
    for name, found, limit in ((DEFAULT, default, "widen"), ("median", column, "network")):
        to_single = [each for form in HALVES for each in _ratios(found, f"byzflow {form}", "byzflow", form)]
        yield _most(f"{_title(name, found)} in 16 bits: time of float32", 1, to_single, "widen")
        reads = [each for form in HALVES for each in _reads(found, form)]
        yield _most("the same: reads of its own bytes", 4, reads, limit)
    yield _most(f"{_title(DEFAULT, default)} in float32: reads", 2.5, _reads(default))
    arrays = _ratios(default, "byzflow arrays", "byzflow", "a state dict")
    yield _most(f"the same as {ARRAYS} named arrays: time of one vector", 1.15, arrays, "leaves")
    many = [
        each._replace(limit=_split_time(w, "gemm float64", "products"))
        for w in select_group(record, "clients")
        for each in _ratios([w], "byzflow", "gemm float64", _where(w))
    ]
    yield _most(f"{DEFAULT}, many clients: time of torch's float64 X @ X.T", 1.5, many)


def _peer_goals(record: Record) -> Iterator[list[str]]:
    """Yield the goals for the lead over the fastest other library."""
    rules = select_group(record, "operators")
    small = [w for w in rules if (w["n"], w["d"]) == SMALL_SHAPE]
    compared = [w for w in rules if (w["n"], w["d"]) in COMPARED_SHAPES]
    column = [w for w in compared if w["name"] in COLUMN_RULES]
    span = [w for w in rules if (w["n"], w["d"]) == SHOWN_SHAPE and w["kind"] in SPAN]
    krum, nnm = ([w for w in compared if name in w["name"]] for name in ("multi_krum", "nnm |"))
    listed = [w for w in select_group(record, "byzpy") if w["listed"]]
    theirs, others = ([w for w in listed if (w["name"] == "multi_krum") == wanted] for wanted in (True, False))
    yield _least("every rule with a peer, 10 x 1,000: lead", 1, _figures(small, speed_up), "call")
    yield _least("multi_krum in ByzPy's own list: lead", 3, _figures(theirs, speed_up, _find_peak_lead), "double")
    yield _least("the rest of that list: lead", 1, _figures(others, speed_up), "double")
    yield _least("multi_krum, other shapes: lead", 1.8, _figures(krum, speed_up, _find_peak_lead), "double")
    yield _least("chains with nnm: lead", 8, _figures(nnm, speed_up), "double")
    yield _least("span rules and chains, 10 x 1,000,000: lead", 8, _figures(span, speed_up), "double")
    yield _least("column rules, n <= 32: lead", 30, _figures([w for w in column if w["n"] <= 32], speed_up), "network")
    yield _least("column rules, n > 32: lead", 20, _figures([w for w in column if w["n"] > 32], speed_up), "network")


def _machine_goals(record: Record) -> Iterator[list[str]]:
    """Yield the goals that compare byzflow with a read, with its own passes, and with the processor's peak."""
    rules = select_group(record, "operators")
    usual = [w for w in rules if (w["n"], w["d"]) != SMALL_SHAPE]
    few = [w for w in usual if w["name"] in COLUMN_RULES and w["n"] <= 32]
    made_of_passes = [w for w in usual if w["kind"] in (*SPAN, "span and column")]
    some, many = ([w for w in usual if low <= w["n"] < high] for low, high in ((29, 50), (50, 1000)))
    thousand = [w for w in usual if w["n"] >= 1000 and w["name"] == "nnm | trimmed_mean"]
    to_product = _figures(thousand, lambda w: divide_times(w, "byzflow", "gemm float64"))
    yield _least("Gram pass, 29 <= n < 50: share of the peak", 0.6, _figures(some, share_of_peak), "convert")
    yield _least("Gram pass, n >= 50: share of the peak", 0.7, _figures(many, share_of_peak), "convert")
    yield _most("column rules, n <= 32: reads", 1.5, _figures(few, to_read), "network")
    yield _most("span rules and chains: time of their passes", 1.3, _figures(made_of_passes, _to_passes), "more")
    yield _most("100 steps of centred clipping: time of 10", 1.3, _steps(usual), "steps")
    yield _most("a chain with 1,000 rows: time of the float64 product", 2, to_product, "square")
    yield _most("peak extra memory, of the input", 0.1, _figures(usual, lambda w: extra(w, "byzflow")), "square")
    yield _most("the audit: of a tenth of the rule, or of 0.3 ms", 1, _figures(rules, audit_cost), "audit")
    yield _least("two threads, kernels above 1.5 reads: gain", 1.7, _gains(record), "threads")
    yield _most("growth by d: exponent", 1.05, _exponents(record, "growth-d"))
    yield _most("growth by n: exponent", 2.05, _exponents(record, "growth-n"))


def _server_goals(record: Record) -> Iterator[list[str]]:
    """Yield the goals for the step of a Flower server."""
    mean, robust = (_figures(server_steps(record, *names), _to_flower) for names in (["mean"], ROBUST))
    memory = _figures(server_steps(record), lambda w: models(w, "byzflow"))
    yield _most("Flower server's step: CPU time, of FedAvg's", 1, mean, "arrays")
    yield _most("the same, of Flower's robust strategies'", 0.5, robust, "arrays")
    yield _most("the same: extra memory, of a model", 1.5, memory, "arrays")


def _goal(what: str, bound: float, figures: Sequence[Figure], limit: str = "", *, least: bool) -> list[str]:
    wanted = f"{'>=' if least else '<='} {bound:g}"
    if not figures:
        return [what, wanted, "not measured", NONE, NONE]
    missed = [each for each in figures if (each.value < bound if least else each.value > bound)]
    met, worst = len(figures) - len(missed), min(figures) if least else max(figures)
    choices = (("", figures), ("missed: ", missed), ("worst: ", [worst]))
    label, shown = next(choice for choice in choices if 0 < len(choice[1]) <= MOST_LISTED)
    text = label + "; ".join(f"{each.value:.3g} ({each.where})" for each in shown)
    if met == len(figures):
        return [what, wanted, "yes", text, NONE]
    return [what, wanted, f"{met} of {len(figures)}" if met else "no", text, worst.limit or LIMITS[limit]]


_least, _most = partial(_goal, least=True), partial(_goal, least=False)


def _figures(
    workloads: Iterable[Record], value: Callable[[Record], float | None], limit: Callable[[Record], str] = lambda _: ""
) -> list[Figure]:
    pairs = [(value(w), w) for w in workloads]
    return [Figure(found, f"{w['name']}, {_where(w)}", limit(w)) for found, w in pairs if found is not None]


def _where(workload: Record) -> str:
    arrays = f" in {workload['leaves']} arrays" if workload["group"] == "flower" else ""
    return f"{workload['n']:,} x {workload['d']:,}{arrays}"


def _title(name: str, workloads: Iterable[Record]) -> str:
    return ", ".join([name, *map(_where, workloads)])


def _ratios(workloads: Iterable[Record], name: str, by: str, label: str) -> list[Figure]:
    """Return the time of `name` relative to that of `by`, with both times."""
    return [
        Figure(ratio, f"{label}: {milliseconds(median(w, name))} / {milliseconds(median(w, by))} ms")
        for w in workloads
        if (ratio := divide_times(w, name, by)) is not None
    ]


def _reads(workloads: Iterable[Record], form: str = "") -> list[Figure]:
    """Return the time of rows in this dtype, in reads of their bytes."""
    ours, read = (f"{name} {form}".strip() for name in ("byzflow", "read"))
    return [
        each._replace(limit=_split_time(w, read, "reads", form))
        for w in workloads
        for each in _ratios([w], ours, read, form or "float32")
    ]


def _split_time(workload: Record, by: str, unit: str, form: str = "") -> str:
    """Return in words how long the passes of a span rule take alone, in units of the yardstick `by`."""
    whole, gram, combine = (
        divide_times(workload, f"{name} {form}".strip(), by) for name in ("byzflow", "gram", "combine")
    )
    if whole is None or gram is None or combine is None:
        return ""
    peak = divide_times(workload, "peak", by)
    at_peak = "" if peak is None else f" (its float64 multiply-adds at the peak: {peak:.2f})"
    rest = whole - gram - combine
    left = f"; that leaves {rest:.2f} for the n x n work and the call" if rest >= 0.01 else ""
    return (
        f"{form or _where(workload)}, in {unit}: the Gram pass alone takes {gram:.2f}{at_peak}, "
        f"and a weighted sum of all rows {combine:.2f}{left}"
    )


def _find_peak_lead(workload: Record) -> str:
    """Return in words the lead that a Gram pass at the processor's peak would give, if nothing else took time."""
    peer, peak, share = fastest_peer(workload), median(workload, "peak"), share_of_peak(workload)
    if peer is None or peak is None or share is None:
        return ""
    return (
        f"peers sum in float32; the float64 multiply-adds alone, at the peak, allow {peer[0] / peak:.2f}, "
        f"and the Gram pass reaches {100 * share:.0f} % of the peak"
    )


def _to_passes(workload: Record) -> float | None:
    return quotient(median(workload, "byzflow"), passes(workload)[0])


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
    from benchmarks.speed.operators.plot import LARGE, lines, slope

    slopes = {rule: slope(p, LARGE[group]) for (rule, name), p in lines(record, group).items() if name == "byzflow"}
    return [Figure(value, rule) for rule, value in slopes.items() if value is not None]


def _to_flower(workload: Record) -> float | None:
    return divide_times(workload, "byzflow", "flower")
