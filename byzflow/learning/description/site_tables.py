"""A table with the rows of several sites. Each site's rows are judged as its own node would judge them."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from byzflow.learning.description.claims import CONSTANT_REASON, merge_columns
from byzflow.learning.description.encoding import Rows, as_numbers, as_words
from byzflow.learning.description.inference import Task, describe_file, describe_numbers, describe_site, describe_words
from byzflow.learning.description.schema import RARE, Description, Input, Label, fold_name, join_words, sort_words
from byzflow.learning.description.screening import FEW_PEOPLE_REASON, POOLED_LABEL_REASON, Screen, format_warnings
from byzflow.learning.readers.columns import FILE_GROUP, MANY_WORDS_REASON, as_input, select_rows
from byzflow.learning.samples import MAX_CLASSES, ReadOptions, Samples, Words

MAX_SITES = 100
MIN_SITE_ROWS = 15  # smaller parts are simulated clients, which could not describe their data
DESCRIBE_STEP = 'run `byzflow describe CONFIG -o data.toml`, and set data.description = "data.toml"'


def has_sites(samples: Samples, options: ReadOptions) -> bool:
    """Return whether the parts of a table stand for sites, and not for people or for many small clients."""
    if samples.groups is None or samples.array is not None or not len(samples):
        return False
    sizes = np.unique(samples.groups, return_counts=True)[1]
    if len(sizes) > MAX_SITES or _is_divided_by_person(options):
        return False
    if options.group == FILE_GROUP:
        return bool(sizes.max() >= MIN_SITE_ROWS)
    return bool(np.median(sizes) >= 2 * MIN_SITE_ROWS)


def describe_sites(
    samples: Samples, test: Samples | None, rows: Rows, task: Task | None, options: ReadOptions, sorts_words: bool
) -> tuple[Description, list[str], str]:
    """Return the description of a table with several sites, the warnings about it, and a refusal or "".

    Centres and scales are those of all `rows`. With `sorts_words`, the words have the order that nodes give them.
    """
    labels = replace(samples, columns={}, hidden=())
    label = describe_file(labels, test, rows, task, Screen(labels, replace(options, person=""))).label
    warned: dict[str, str] = {}
    assert samples.groups is not None
    codes = np.unique(samples.groups, return_inverse=True)[1]
    sites = (_select_site(samples, codes == code) for code in range(codes.max() + 1))
    claims = [_make_claim(site, label, options, warned) for site in sites]
    if all(_is_withheld(claim.label) for claim in claims):  # no nodes could train, so only a simulation has these
        warned = {label.name: POOLED_LABEL_REASON}
        claims = [_make_claim(samples, label, options, warned)]
    columns = _agree_on_columns(samples, rows, claims, options, warned)
    for name, reason in Screen(samples, options).list_warned().items():
        if not columns[name].width:
            warned.setdefault(name, reason)
    used_label = _withhold_classes(label, [claim.label for claim in claims])
    if set(label.classes) - set(used_label.classes):
        warned.setdefault(label.name, FEW_PEOPLE_REASON)
    lost = _list_lost_columns(samples, columns, used_label, options)
    warned = {name: reason for name, reason in warned.items() if name not in lost}
    specs = [*columns.values()]
    if sorts_words:
        specs = [structs.replace(spec, words=sort_words(spec.words), shares=()) for spec in specs]
    description = Description(label=used_label, columns=tuple(specs))
    return description, [*format_warnings(warned)], _format_loss(lost, label, options)


def _list_lost_columns(samples: Samples, columns: Mapping[str, Input], label: Label, options: ReadOptions) -> list[str]:
    """Return the columns, and the label, in which most rows lose a value that enough people share across the sites."""
    tables = {
        name: (as_words(column, options.missing_everywhere), columns[name].words)
        for name, column in samples.columns.items()
        if isinstance(column, Words) and columns[name].kind != "number"
    }
    if label.classes and samples.labels is not None:
        tables[label.name] = as_words(samples.labels), label.classes
    screen = Screen(samples, options)
    lost = []
    for name, (column, kept) in tables.items():
        withheld = set(screen.list_words(name, column)) - set(kept)
        counts = column.count_rows()
        if 2 * sum(counts[word] for word in withheld) > len(samples):
            lost.append(name)
    return lost


def _format_loss(lost: Sequence[str], label: Label, options: ReadOptions) -> str:
    """Return the refusal for the result of `_list_lost_columns`. A lower `min_rows` would disclose rare values too."""
    if not lost:
        return ""
    refusal = (
        f"most rows would lose their value in column {join_words(lost)}, which {options.min_rows} people share only "
        f"across the sites: to use these values, {DESCRIBE_STEP}"
    )
    if label.name in lost:
        return refusal
    if options.inputs is not None:
        return f"{refusal}; or remove the column from data.inputs"
    excluded = [*(name for name, kind in options.kinds if kind == "unused"), *lost]
    return f"{refusal}; or set data.exclude = {json.dumps(excluded, ensure_ascii=False)}"


def _make_claim(samples: Samples, label: Label, options: ReadOptions, warned: dict[str, str]) -> Description:
    """Return the claim of a site, and add its withheld columns to `warned`."""
    screen = Screen(samples, options)
    claim = describe_site(samples, None, "classification" if label.classes else "regression", screen, None, MAX_CLASSES)
    warned |= screen.list_warned() | warned
    return claim


def _agree_on_columns(
    samples: Samples, rows: Rows, claims: Sequence[Description], options: ReadOptions, warned: dict[str, str]
) -> dict[str, Input]:
    """Return the columns on which honest sites agree, and remove the complete ones from `warned`."""
    missing = options.missing_everywhere
    agreed = {column.name: column for column in merge_columns(claims, 0)}
    tables = {**samples.columns, **dict(samples.hidden)}
    columns = {}
    for name in (*samples.columns, *samples.unused):
        spec = agreed[name]
        if spec.kind == "word":
            column = as_words(tables[name], missing)
            words = tuple(word for word in column.words if word in spec.words)
            spec = describe_words(name, column, words, rows, missing, "")
            if all(word in words or count < options.min_rows for word, count in column.count_rows().items()):
                warned.pop(name, None)  # other sites name the words that one withholds
        elif spec.kind == "number" or spec.reason == CONSTANT_REASON:
            spec = describe_numbers(name, as_numbers(name, tables[name], missing)[rows], missing, options.min_rows)
            warned.pop(name, None)
        columns[name] = spec
    return columns


def name_groups(cells: Sequence[str], samples: Samples, options: ReadOptions) -> tuple[str, ...]:
    """Return the name of each part of the data: its cell, or part-0, part-1 and so on if that may tell a person."""
    if samples.array is not None or options.group == FILE_GROUP:
        return tuple(cells)
    assert samples.groups is not None
    column = Words.from_cells([*map(str, samples.groups.tolist())])
    people = dict(zip(column.words, Screen(samples, options).count_people(column), strict=True))
    is_shown = [people[cell] >= options.min_rows and not _is_divided_by_person(options) for cell in cells]
    return tuple(cell if is_shown[index] else f"part-{index}" for index, cell in enumerate(cells))


def _is_divided_by_person(options: ReadOptions) -> bool:
    return bool(options.person) and fold_name(options.group) == fold_name(options.person)


def _select_site(samples: Samples, rows: NDArray[np.bool_]) -> Samples:
    """Return the samples that a reader would find in a file with these rows."""
    assert samples.labels is not None
    columns = {name: select_rows(column, rows) for name, column in samples.columns.items()}
    hidden = {name: select_rows(column, rows) for name, column in samples.hidden}
    unused = dict(samples.unused)
    for name, reason in samples.unused.items():
        column = hidden.get(name)
        if reason == MANY_WORDS_REASON and isinstance(column, Words) and isinstance(as_input(column, None), Words):
            columns[name] = hidden.pop(name)
            del unused[name]
    labels = select_rows(samples.labels, rows)
    return Samples(labels, samples.label_name, columns, unused, hidden=tuple(hidden.items()))


def _is_withheld(label: Label) -> bool:
    return label.centre is None and set(label.classes) <= {RARE}


def _withhold_classes(label: Label, site_labels: Sequence[Label]) -> Label:
    """Return the label of all rows, without the classes or the mean that all sites withhold."""
    if not label.classes:
        return site_labels[0] if all(map(_is_withheld, site_labels)) else label
    named = {name for site_label in site_labels for name in site_label.classes} - {RARE}
    classes = [name for name in label.classes if name in named]
    if len(classes) < len(label.classes):
        classes.append(RARE)
    return structs.replace(label, classes=tuple(classes))
