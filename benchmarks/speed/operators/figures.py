"""The figures that follow from the samples of a run."""

from typing import Any, NamedTuple

Record = dict[str, Any]
LIBRARIES = {"byzfl": "ByzFL", "byzpy": "ByzPy", "flower": "Flower", "flower app": "Flower, Message API"}
NONE = "-"


class Table(NamedTuple):
    """A title, a head, and lines of text."""

    title: str
    head: list[str]
    lines: list[list[str]]


def milliseconds(seconds: float | None) -> str:
    """Two or three digits."""
    if seconds is None:
        return NONE
    ms = 1e3 * seconds
    return f"{ms:,.0f}" if ms >= 20 else f"{ms:.1f}" if ms >= 1 else f"{ms:.2f}"


def select_group(record: Record, group: str) -> list[Record]:
    """Return the workloads of one group."""
    return [w for w in record["workloads"] if w["group"] == group]


def median(workload: Record, name: str) -> float | None:
    """Median seconds of a contestant or yardstick."""
    return workload["contestants"].get(name, {}).get("median")


def divide_times(workload: Record, name: str, by: str) -> float | None:
    """Return the time of one contestant or yardstick, relative to that of another."""
    return quotient(median(workload, name), median(workload, by))


def to_read(workload: Record) -> float | None:
    """Our time, relative to reading the rows once."""
    return divide_times(workload, "byzflow", "read")


def passes(workload: Record) -> tuple[float | None, str]:
    """Seconds of the passes that the rule is made of, each measured on its own, and which they are."""
    parts = {
        "column": ("read",),
        "span": ("gram", "read"),
        "span with a column pivot": ("network", "gram", "read"),
        "rows out": ("gram", "mix"),
        "span and column": ("gram", "mix", "network"),
    }.get(workload["kind"], ())
    seconds = [median(workload, part) for part in parts]
    known = [each for each in seconds if each is not None]
    return (sum(known) if parts and len(known) == len(parts) else None), " + ".join(parts)


def fastest_peer(workload: Record) -> tuple[float, str] | None:
    """The fastest other library, also where it computes something else; None if none ran."""
    times = {name: median(workload, name) for name in LIBRARIES}
    found = [(seconds, name) for name, seconds in times.items() if seconds is not None]
    return min(found) if found else None


def speed_up(workload: Record) -> float | None:
    """How many times faster than the fastest peer."""
    peer = fastest_peer(workload)
    return None if peer is None else quotient(peer[0], median(workload, "byzflow"))


def extra(workload: Record, name: str) -> float | None:
    """Peak extra memory besides the result, relative to the input."""
    found = workload["contestants"].get(name, {}).get("extra_bytes")
    return None if found is None else found / workload["input_bytes"]


def quotient(a: float | None, b: float | None) -> float | None:
    return None if a is None or b is None else a / b


def audit_cost(workload: Record) -> float | None:
    """Return the cost of the audit, relative to its limit: a tenth of the aggregator's time, or 0.3 ms."""
    alone, audited = median(workload, "byzflow"), median(workload, "audited")
    return None if alone is None or audited is None else (audited - alone) / max(0.1 * alone, 3e-4)


def fastest_run(run: Record, name: str) -> float:
    return min(run["kernels"][name]["samples"])


def kernel_names(run: Record) -> list[str]:
    return [name.removesuffix(" 1") for name in run["kernels"] if name.endswith(" 1") and name != "read 1"]


def server_steps(record: Record, *names: str) -> list[Record]:
    return [w for w in record["workloads"] if w["group"] == "flower" and (not names or w["name"] in names)]


def models(workload: Record, name: str) -> float | None:
    found = extra(workload, name)
    return None if found is None else found * workload["n"]


def share_of_peak(workload: Record) -> float | None:
    """The Gram's speed, relative to the processor's peak; of the fastest runs, because a shared host slows others."""
    peak, gram = (workload["contestants"].get(name, {}).get("samples") for name in ("peak", "gram"))
    return min(peak) / min(gram) if peak and gram else None
