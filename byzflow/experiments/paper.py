"""The parts of a report that a paper needs: a plain table, the setting in words, and the references."""

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from byzflow.common.metric_names import compute_sort_key
from byzflow.common.text.name_lists import join_names, join_versions
from byzflow.config.config import Config
from byzflow.config.node_keys.attack_names import list_attacker_ids
from byzflow.experiments.identity import resolve_config
from byzflow.experiments.latex_text import escape_latex
from byzflow.experiments.plan import Plan
from byzflow.experiments.report import list_column_names, list_row_texts
from byzflow.learning.partitions import PARTITIONS
from byzflow.pages.tables import Table
from byzflow.registry.plugins import installed

PAPERS = Path(__file__).with_name("papers.bib")
# These fit a small table in an article with two columns.
MAX_COLUMN_CHARS, MAX_PAGE_CHARS, GAP_CHARS = 50, 100, 3
MAX_VALUES = 6
MERIT_OF_DIVERGED_RUNS = -1e308  # NaN and an infinite loss sort below it, and are never the best


def describe_setting(plan: Plan, versions: Collection[str]) -> str:
    """Return the data, the model, n, f, the partition and the version, as sentences for a caption."""
    configs = [run.config for run in plan.runs]
    tolerated = []
    for config in configs:
        aggregator = resolve_config(config).aggregator
        if aggregator.made_for is not None:
            tolerated.append(aggregator.declared)
    data = _join_values(Path(config.data.name).name for config in configs)
    models = _join_values(config.model.name for config in configs)
    counts = _join_values(config.nodes.count for config in configs)
    nodes = f"n = {counts}; malicious: {_join_values(len(list_attacker_ids(config)) for config in configs)}"
    if tolerated:
        nodes += f"; tolerated: f = {_join_values(tolerated)}"
    return (
        f"Data: {data}. Partition: {_describe_partitions(configs)}. Model: {models}. Nodes: {nodes}. "
        f"Trained with byzflow {join_versions(versions)}."
    )


def _join_values(values: Iterable[object]) -> str:
    return join_names(dict.fromkeys(values), MAX_VALUES)


def _describe_partitions(configs: Sequence[Config]) -> str:
    """Return the partitions of these runs, and the values of their options."""
    values_by_option: dict[str, list[object]] = {}
    for config in configs:
        for name, value in _list_partition_options(config).items():
            values_by_option.setdefault(name, []).append(value)
    text = _join_values(config.data.partition for config in configs)
    for name, values in values_by_option.items():
        text += f", {name} = {_join_values(values)}"
    return text


def _list_partition_options(config: Config) -> dict[str, object]:
    """Return the options that a run sets for its partition; if it sets none, those with a default other than None."""
    partition = PARTITIONS.get(config.data.partition.replace("-", "_"))
    defaults = getattr(partition, "__kwdefaults__", None) or {}
    given = {name: getattr(config.data, name) for name in defaults}
    if all(value is None for value in given.values()):
        given = defaults
    return {name: value for name, value in given.items() if value is not None}


def read_references() -> dict[str, str]:
    """Return the BibTeX entries by the address of the paper."""
    entries = re.split(r"\n(?=@)", PAPERS.read_text(encoding="utf-8").strip())
    return {entry.partition("url = {")[2].partition("}")[0]: entry for entry in entries}


def format_references(plan: Plan) -> str:
    """Return the BibTeX entries of a sweep's aggregators and attacks, each after the names of its operators.

    Those names stand in a comment above the entry. A last comment lists the operators without an entry.
    """
    words = set()
    for run in plan.runs:
        config = run.config
        specs = str(resolve_config(config).aggregator)
        if config.nodes.byzantine:
            specs += f" {config.attack.name}"
        words.update(re.findall(r"\w+", specs))
    entries = installed().names
    operators = {entries[word].operator for word in words if word in entries}
    uncited = {operator.name for operator in operators}
    parts = []
    references = read_references()
    for url, entry in references.items():
        names = sorted(operator.name for operator in operators if url in f"{operator.paper} {operator.__doc__}")
        if names:
            parts.append(f"% {', '.join(names)}\n{entry}")
            uncited.difference_update(names)
    for operator in sorted(operators, key=lambda operator: operator.name):
        paper = operator.paper
        if paper and isinstance(paper, str) and not any(url in paper for url in references):
            parts.append(f"% {operator.name}\n{_format_plugin_reference(operator.name, paper)}")
            uncited.discard(operator.name)
    if uncited:
        parts.append(f"% No entry: {', '.join(sorted(uncited))}")
    return "\n\n".join(parts)


def _format_plugin_reference(name: str, paper: str) -> str:
    """Return an entry for a paper of which only an address or a citation is known."""
    is_address = re.fullmatch(r"https?://[^\s{}\\]+", paper) is not None
    source = f"url = {{{paper}}}" if is_address else f"note = {{{escape_latex(paper)}}}"
    return f"@misc{{{name},\n  title = {{{{{escape_latex(name)}}}}},\n  {source}\n}}"


def format_booktabs(plan: Plan, tables: Sequence[Table], caption: str) -> str:
    """Return a float for each table, with the best values in bold. A wide one spans both columns of the page.

    The result is LaTeX source: a float is an environment `table`, or `table*` for a wide one.
    """
    parts = [r"% needs \usepackage{booktabs, graphicx}"]
    for number, table in enumerate(tables, 1):
        texts = [[table.heads[0], *list_column_names(table)], *list_row_texts(table)]
        width = sum(max(map(len, column)) + GAP_CHARS for column in zip(*texts, strict=True))
        tabular = _format_tabular(table, texts)
        if width > MAX_PAGE_CHARS:
            tabular = rf"\resizebox{{\textwidth}}{{!}}{{{tabular}}}"
        title = f"{table.title}. " if table.title else ""
        label = re.sub(r"[^A-Za-z0-9]+", "-", plan.name)
        if len(tables) > 1:
            label += f"-{number}"
        kind = "table*" if width > MAX_COLUMN_CHARS else "table"
        parts.append(
            f"\\begin{{{kind}}}[t]\n\\centering\\small\n\\caption{{{escape_latex(title + caption)}}}\n"
            f"\\label{{tab:{label}}}\\smallskip\n{tabular}\n\\end{{{kind}}}"
        )
    return "\n\n".join(parts)


def _format_tabular(table: Table, texts: Sequence[Sequence[str]]) -> str:
    """Return the environment `tabular` with these texts, whose first line and first column name the others."""
    lines = []
    for line in texts:
        lines.append([escape_latex(text.replace(" | ", " + ")) for text in line])
    for y, x in _find_best_cells(table):
        lines[y + 1][x + 1] = rf"\textbf{{{lines[y + 1][x + 1]}}}"
    header, *body = map(_format_line, lines)
    count = len(table.columns)
    rows = [rf"\begin{{tabular}}{{l{'r' * count}}}", r"\toprule"]
    if table.heads[1]:
        group = escape_latex(table.heads[1])
        rows.append(rf"& \multicolumn{{{count}}}{{c}}{{{group}}} \\ \cmidrule(l){{2-{count + 1}}}")
    rows += [header, r"\midrule", *body, r"\bottomrule", r"\end{tabular}"]
    return "\n".join(rows)


def _format_line(cells: Sequence[str]) -> str:
    line = " & ".join(cells) + r" \\"
    if line.startswith(("[", "*")):  # LaTeX would read these as an option of the line break before them
        return "{}" + line
    return line


def _find_best_cells(table: Table) -> list[tuple[int, int]]:
    """Return the places of the best printed values: of each column, or of each row if the columns are aggregators.

    A place is (index of the row, index of the column). All ties count, and a value without a rival does not.
    """
    groups: dict[int, dict[tuple[int, int], float]] = {}
    for y, row in enumerate(table.rows):
        for x, column in enumerate(table.columns):
            mean = table.cells[row, column].mean
            if mean is None:
                continue
            group = y if table.compares_columns else x
            printed = float(mean.format_number(mean.value))
            groups.setdefault(group, {})[y, x] = compute_sort_key(table.metric, printed)
    places = []
    for merits in groups.values():
        best = max(merits.values())
        if len(merits) > 1 and best > MERIT_OF_DIVERGED_RUNS:
            places += [place for place, merit in merits.items() if merit == best]
    return places
