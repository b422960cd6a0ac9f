"""`python -m benchmarks.speed.operators.report FILE`: every table, and the goals, from a run's JSON.

With --write the figures of the documentation are replaced by those of the runs.
"""

import argparse
import json
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from benchmarks.speed.operators.figures import (
    LIBRARIES,
    NONE,
    Record,
    Table,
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
    speed_up,
    to_read,
)
from benchmarks.speed.operators.flower_step import STRATEGIES
from benchmarks.speed.operators.goals import goals
from benchmarks.speed.operators.workloads import (
    COMPARED_SHAPES,
    LARGE_LEAVES,
    LARGE_SHAPES,
    SHOWN,
    SHOWN_SHAPE,
    SMALL_SHAPE,
)

OTHERWISE = "≠"
CAUSES = {
    "ByzPy takes the lower of two middle values as the median": {("byzpy", "median"), ("byzpy", "meamed")},
    "ByzFL ends the geometric median after three steps": {
        ("byzfl", "geometric_median"),
        ("byzfl", "arc | nnm | geometric_median"),
    },
    "ByzFL and ByzPy estimate eigenvectors by a few power steps": {
        ("byzfl", "caf"),
        ("byzpy", "caf"),
        ("byzfl", "smea"),
    },
    "rounding decides between two values that are equally far from the median": {
        ("flower", "bulyan"),
        ("flower app", "bulyan"),
    },
}
"""The known reasons for which a library's result is another, each with its libraries and rules."""
# ---- tables


def _times(ratio: float | None) -> str:
    if ratio is None:
        return NONE
    if ratio < 0.01:
        return "<0.01x"
    decimals = 0 if ratio >= 20 else 1 if ratio >= 3 else 2
    return f"{ratio:,.{decimals}f}x"


def _cell(workload: Record, name: str, memory: bool = True) -> str:
    """Milliseconds and [extra memory as a multiple of the input], or why there are none."""
    result = workload["contestants"].get(name)
    if result is None:
        return NONE
    if result["state"] != "ok":
        return {"not valid": "not valid for n", "failed": "fails"}.get(result["state"], result["state"]) + (
            f" ({result['detail']})" if result["state"] == "does not fit" else ""
        )
    more = extra(workload, name) if memory else None
    text = milliseconds(result.get("median")) + (f" [{more:.1f}]" if more is not None else "")
    return f"{text} {OTHERWISE}" if result.get("agrees") is False else text


def _mine(workload: Record) -> str:
    result = workload["contestants"].get("byzflow", {"state": "not run"})
    if "median" not in result:
        return _cell(workload, "byzflow")
    half = (result["q3"] - result["q1"]) / 2
    return f"{milliseconds(result['median'])} ± {milliseconds(half)}"


def _line(workload: Record, libraries: Iterable[str]) -> list[str]:
    limit, _ = passes(workload)
    memory = extra(workload, "byzflow")
    return [
        workload["name"],
        _mine(workload),
        _times(to_read(workload)),
        _times(quotient(median(workload, "byzflow"), limit)),
        NONE if memory is None else f"{memory:.3f}",
        *(_cell(workload, name) for name in libraries),
        _times(speed_up(workload)),
    ]


def shape_tables(record: Record) -> Iterator[Table]:
    """A table a shape."""
    workloads = [w for w in record["workloads"] if w["group"] == "operators"]
    for n, d in dict.fromkeys((w["n"], w["d"]) for w in workloads):
        found = [w for w in workloads if (w["n"], w["d"]) == (n, d)]
        libraries = [name for name in LIBRARIES if any(name in w["contestants"] for w in found)]
        head = ["rule", "byzflow, ms", "x read", "x passes", "extra", *(LIBRARIES[name] for name in libraries)]
        title = f"n = {n}, d = {d:,}, {found[0]['input_bytes'] / 1e6:,.0f} MB"
        reads = [seconds for w in found if (seconds := median(w, "read")) is not None]
        if reads:
            title += f"; reading the rows once takes {milliseconds(sorted(reads)[len(reads) // 2])} ms"
        yield Table(title, [*head, "ahead of the fastest"], [_line(w, libraries) for w in found])


def flower_table(record: Record) -> Iterator[Table]:
    """A server's step: Flower's own strategy, then byzflow's. The columns are numbers of arrays, or large models."""
    steps = server_steps(record)
    usual = [w for w in steps if w["leaves"] != LARGE_LEAVES]
    for n, d in dict.fromkeys((w["n"], w["d"]) for w in usual):
        found = {(w["name"], f"{w['leaves']} arrays"): w for w in usual if (w["n"], w["d"]) == (n, d)}
        yield _steps(f"{n} clients, {d / 1e6:g} million parameters", found)
    large = [w for w in steps if w["leaves"] == LARGE_LEAVES]
    for n in dict.fromkeys(w["n"] for w in large):
        found = {(w["name"], f"{w['d'] / 1e6:g} M"): w for w in large if w["n"] == n}
        yield _steps(f"{n} clients, {LARGE_LEAVES} arrays", found)


def _steps(of: str, found: dict[tuple[str, str], Record]) -> Table:
    """Steps by aggregator and column, with the most extra memory that the largest model takes."""
    names, columns = (list(dict.fromkeys(keys)) for keys in zip(*found, strict=True))
    lines = []
    for name in names:
        row = [found[name, column] for column in columns if (name, column) in found]
        times = [" / ".join(milliseconds(median(w, each)) for each in ("flower", "byzflow")) for w in row]
        largest = [w for w in row if w["d"] == max(each["d"] for each in row)]
        memory = [max(models(w, each) or 0.0 for w in largest) for each in ("flower", "byzflow")]
        strategy = STRATEGIES[name][0] if name in STRATEGIES else NONE
        rule = name.replace("|", r"\|")
        lines.append([strategy, f"`{rule}`", *times, " / ".join(f"{each:.1f}" if each else NONE for each in memory)])
    head = ["Flower's strategy", "byzflow's aggregator", *columns, "extra memory"]
    return Table(f"A Flower server's step, {of}: CPU ms, and memory in models", head, lines)


def byzpy_table(record: Record) -> Iterator[Table]:
    """ByzPy's own list."""
    found = [w for w in record["workloads"] if w["group"] == "byzpy"]
    if found:
        lines = [
            [
                w["name"] + ("" if w["listed"] else " (a script, not in the list)"),
                f"{w['n']} x {w['d']:,}" + (f", f={w['f']}" if w["f"] else ""),
                _mine(w),
                _cell(w, "byzpy"),
                _times(speed_up(w)),
            ]
            for w in found
        ]
        yield Table("ByzPy's own list", ["workload", "shape", "byzflow, ms", "ByzPy", "ahead"], lines)


def thread_tables(record: Record) -> Iterator[Table]:
    """Each kernel on one and on two threads; the fastest runs, because a shared host takes a core away at times."""
    for run in record["threads"]:
        read = fastest_run(run, "read 1")
        lines = []
        for name in kernel_names(run):
            one, two = (fastest_run(run, f"{name} {count}") for count in (1, 2))
            lines.append([name, milliseconds(one), milliseconds(two), _times(one / two), _times(quotient(one, read))])
        head = ["kernel", "1 thread, ms", "2 threads, ms", "gain", "1 thread, x read"]
        yield Table(f"Threads: n = {run['n']}, d = {run['d']:,}", head, lines)


def growth_table(record: Record) -> Iterator[Table]:
    """The fitted slopes."""
    from benchmarks.speed.operators.plot import LARGE, lines, slope

    found: dict[tuple[str, str], dict[str, float | None]] = {}
    for group, large in LARGE.items():
        for key, points in lines(record, group).items():
            found.setdefault(key, {})[group] = slope(points, large)
    if found:
        text = [
            [" ".join(filter(None, (name, rule))), *(_number(slopes.get(group)) for group in LARGE)]
            for (rule, name), slopes in found.items()
        ]
        head = ["", *(f"by {group[-1]}, from {large:,}" for group, large in LARGE.items())]
        yield Table("Growth: exponents fitted to the times", head, text)


def _number(value: float | None) -> str:
    return NONE if value is None else f"{value:.2f}"


def speed_table(record: Record, others: Sequence[Record] = ()) -> Table:
    """The shown aggregators beside other libraries; of the other runs, with other kernels, byzflow's times alone."""
    by_name = [
        {w["name"]: w for w in each["workloads"] if w["group"] == "operators" and (w["n"], w["d"]) == SHOWN_SHAPE}
        for each in (record, *others)
    ]
    lines = []
    for name in SHOWN:
        if (w := by_name[0].get(name)) is None:
            continue
        flower = min(("flower", "flower app"), key=lambda each: median(w, each) or float("inf"))
        ours = [milliseconds(median(found[name], "byzflow")) if name in found else NONE for found in by_name]
        lines.append([f"`{_escaped(name)}`", *ours, *(_cell(w, each, False) for each in ("byzfl", "byzpy", flower))])
    more = [f"byzflow, {each['machine']['kernels'].removeprefix('C, ')}" for each in others]
    return Table("", ["aggregator", "byzflow", *more, "ByzFL", "ByzPy", "Flower"], lines)


def differences(record: Record) -> Iterator[Table]:
    """Yield the results of peers that differ from byzflow's, with one line for each cause."""
    found: dict[str, list[tuple[str, float]]] = {}
    for w in record["workloads"]:
        for name, result in w["contestants"].items():
            library = LIBRARIES.get(name, name).partition(",")[0]
            if result.get("changes_input"):
                found.setdefault(f"{library} changes its input", []).append((w["name"], 0.0))
            elif result.get("agrees") is False:
                known = (cause for cause, cases in CAUSES.items() if (name, w["name"]) in cases)
                found.setdefault(next(known, f"{library}: not known"), []).append((w["name"], result["difference"]))
    lines = []
    for cause, cases in found.items():
        rules, gaps = zip(*cases, strict=True)
        lines.append([cause, ", ".join(dict.fromkeys(rules)), f"{max(gaps):.1e}" if max(gaps) else NONE])
    if lines:
        yield Table(f"Results that differ ({OTHERWISE})", ["cause", "rules", "largest relative difference"], lines)


def problems(record: Record) -> Iterator[Table]:
    """What did not run, and why."""
    lines = [
        [w["name"], f"{w['n']} x {w['d']:,}", LIBRARIES.get(name, name), result["state"], result["detail"]]
        for w in record["workloads"]
        for name, result in w["contestants"].items()
        if result["state"] not in ("ok", "not valid")
    ]
    lines += [
        [w["name"], f"{w['n']} x {w['d']:,}", "", "", w["problem"]] for w in record["workloads"] if "problem" in w
    ]
    if lines:
        yield Table("What did not run", ["rule", "shape", "library", "", "why"], lines)


def tables(record: Record) -> Iterator[Table]:
    """All of them."""
    yield from shape_tables(record)
    yield from byzpy_table(record)
    yield from flower_table(record)
    yield from thread_tables(record)
    yield from growth_table(record)
    yield from differences(record)
    yield from problems(record)
    yield goals(record)


# ---- output


def _escaped(text: str) -> str:
    return text.replace("|", "\\|")


def markdown(table: Table) -> str:
    """The table, with its title above."""
    rows = [
        table.head,
        ["---"] * len(table.head),
        *([cell if "`" in cell else _escaped(cell) for cell in line] for line in table.lines),
    ]
    title = [f"**{table.title}**", ""] if table.title else []
    return "\n".join([*title, *("| " + " | ".join(row) + " |" for row in rows), ""])


def merged(records: Sequence[Record]) -> Record:
    """One record of several runs: each workload as the last run measured it, in the order of the first.

    Raises ValueError for runs on different processors or with different kernels: their times say nothing together.
    """
    for what in ("processor", "kernels"):
        found = dict.fromkeys(record["machine"][what] for record in records)
        if len(found) > 1:
            raise ValueError(f"the records have different {what}: {'; '.join(found)}: report each by itself")
    kept = ("group", "name", "spec", "n", "d", "leaves")
    workloads = {tuple(w.get(key) for key in kept): w for record in records for w in record["workloads"]}
    threads = {(each["n"], each["d"]): each for record in records for each in record["threads"]}
    return {**records[0], "workloads": list(workloads.values()), "threads": list(threads.values())}


def about(record: Record) -> str:
    """The machine and the versions, in one paragraph."""
    machine = record["machine"]
    versions = ", ".join(f"{name} {number}" for name, number in machine["versions"].items())
    return (
        f"{machine['processor']}, {machine['cores']} cores, last-level cache {machine['last_level_cache']}, "
        f"{machine['memory_gib']} GiB, {machine['system']}, Python {machine['python']}; kernels: {machine['kernels']}; "
        f"{machine['threads']} thread(s); {versions}. `{record['command']}`, {record['started']}.\n"
    )


def _find_leads(record: Record, shape: tuple[int, int]) -> list[float]:
    """Return the leads of the shown aggregators at this shape."""
    rules = [w for w in select_group(record, "operators") if (w["n"], w["d"]) == shape and w["name"] in SHOWN]
    return [lead for w in rules if (lead := speed_up(w))]


def in_words(record: Record) -> str:
    """Return the range of the shown aggregators' leads, on large and on small updates."""
    large, small = (_find_leads(record, shape) for shape in (SHOWN_SHAPE, SMALL_SHAPE))
    return _wrap(
        f"These aggregators are {int(min(large))} to {int(max(large))} times faster in byzflow. "
        f"With a thousand parameters, the factor is {int(10 * min(small)) / 10} to {int(10 * max(small)) / 10}."
    )


def _wrap(text: str) -> str:
    """Return a paragraph in lines. A no-break space keeps two words together, and becomes a space."""
    return textwrap.fill(text, 128, break_on_hyphens=False).replace("\N{NO-BREAK SPACE}", " ") + "\n"


def _list_figures(title: str, entries: Iterable[str]) -> list[str]:
    """Return a paragraph of short entries; none without entries."""
    text = "; ".join(each.replace(" ", "\N{NO-BREAK SPACE}") for each in entries)
    return [_wrap(f"**{title}:** {text}.")] if text else []


def _lead_cell(workload: Record | None) -> str:
    """Return the lead over the fastest peer, and byzflow's milliseconds."""
    if workload is None:
        return NONE
    peer = fastest_peer(workload)
    mark = f" {OTHERWISE}" if peer and workload["contestants"][peer[1]].get("agrees") is False else ""
    return f"{_times(speed_up(workload))}{mark} ({_cell(workload, 'byzflow', False)})"


def summarize(record: Record) -> str:
    """Return the ratios of a run in short, with each rule once."""
    found = {(w["name"], (w["n"], w["d"])): w for w in select_group(record, "operators")}
    with_peer = dict.fromkeys(name for (name, _), w in found.items() if w["contestants"].keys() & LIBRARIES.keys())
    shapes = (SMALL_SHAPE, *COMPARED_SHAPES)
    lines = [[name, *(_lead_cell(found.get((name, shape))) for shape in shapes)] for name in sorted(with_peer)]
    alone = [w for (name, shape), w in found.items() if shape == SHOWN_SHAPE and name not in with_peer]
    theirs = [
        f"`{w['name']}`{'' if w['listed'] else ' (not in its list)'} {w['n']} x {w['d']:,}: {_lead_cell(w)}"
        for w in select_group(record, "byzpy")
    ]
    failed: dict[str, dict[str, None]] = {}
    for rule, _, library, state, why in (line for table in problems(record) for line in table.lines):
        failed.setdefault(f"{library} ({why or state})".strip(), {})[f"`{rule}`"] = None
    return "\n".join(
        [
            markdown(Table("", ["rule", *(f"{n} x {d:,}" for n, d in shapes)], lines)),
            *_list_figures("ByzPy's own benchmarks", theirs),
            *_list_figures(
                "Rules without a peer, ms at {} x {:,}".format(*SHOWN_SHAPE),
                (f"`{w['name']}` {_cell(w, 'byzflow', False)}" for w in alone),
            ),
            *(
                markdown(each._replace(title="", head=[each.title.lower(), *each.head[1:]]))
                for each in differences(record)
            ),
            *_list_figures("Left out at some shapes", (f"{who}: {', '.join(rules)}" for who, rules in failed.items())),
        ]
    )


def pages(records: Sequence[Record]) -> dict[str, dict[str, str]]:
    """File -> name of a block in it -> its text. Runs with other kernels than the first have a column of their own.

    The block of the large models is left as it is, with its own processor, unless a run has measured them.
    """
    groups: dict[str, list[Record]] = {}
    for each in records:
        groups.setdefault(each["machine"]["kernels"], []).append(each)
    record, *others = map(merged, groups.values())
    if not server_steps(record, "trimmed_mean"):
        raise ValueError(
            "the first run has no step of a Flower server: measure with benchmarks.speed.operators --pages"
        )
    machine = record["machine"]
    ran = f"Processor: {machine['processor']}, {machine['cores']} cores. Kernels: {machine['kernels']}."
    ran += f" Measured with byzflow {machine['versions']['byzflow']}.\n\n"
    steps = [ran + markdown(each._replace(title="")) for each in flower_table(record)]
    has_large = any((w["n"], w["d"]) in LARGE_SHAPES[1:] for w in server_steps(record))
    large = {"large": steps[1]} if has_large else {}
    summary = "\n".join([about(record), summarize(record)])
    return {
        "docs/results.md": {"speed": f"{ran}{markdown(speed_table(record, others))}\n{in_words(record)}"},
        "benchmarks/results/operators.md": {"tables": summary, "flower": steps[0], **large},
    }


def write(records: Sequence[Record], root: Path) -> None:
    """Put the figures into the pages, between `<!-- NAME: benchmarks.report -->` and `<!-- end -->`."""
    for file, blocks in pages(records).items():
        text = (root / file).read_text(encoding="utf-8")
        for name, block in blocks.items():
            head, begin, rest = text.partition(f"<!-- {name}: benchmarks.report -->\n")
            _, end, tail = rest.partition("<!-- end -->")
            if not end:
                raise ValueError(f"{file} has no place for the block {name!r}")
            text = f"{head}{begin}\n{block}\n{end}{tail}"
        (root / file).write_text(text, encoding="utf-8")


def show(record: Record) -> None:
    """The tables in the terminal."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table as Rich

    console = Console()
    if not console.is_terminal:
        console = Console(width=150)
    for table in tables(record):
        out = Rich(title=escape(table.title), title_justify="left")
        for name in table.head:
            out.add_column(escape(name), overflow="fold")
        for line in table.lines:
            out.add_row(*map(escape, line))
        console.print(out)


def main(arguments: Sequence[str] | None = None) -> None:
    """The command."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.operators.report", description="Markdown from a run's JSON."
    )
    parser.add_argument("file", type=Path, nargs="+", help="what is in several counts as the last has it")
    parser.add_argument("--write", action="store_true", help="put the figures into the documentation")
    options = parser.parse_args(arguments)
    records = [json.loads(file.read_text()) for file in options.file]
    try:
        if options.write:
            write(records, Path(__file__).parents[3])
            return
        record = merged(records)
    except ValueError as error:
        parser.error(str(error))
    for each in records:
        print(about(each))
    for table in tables(record):
        print(markdown(table))


if __name__ == "__main__":
    main()
