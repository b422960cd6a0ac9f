"""A table with the rows of several sites. Each site's rows are judged as its own node would judge them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from byzflow.learning.description.claims import CONSTANT_REASON, merge_columns
from byzflow.learning.description.encoding import Rows, as_numbers, as_words
from byzflow.learning.description.inference import (
    Task,
    describe_file,
    describe_numbers,
    describe_site,
    describe_words,
    list_common_words,
)
from byzflow.learning.description.schema import RARE, Description, Input, Label, fold_name, sort_words
from byzflow.learning.description.screening import FEW_PEOPLE_REASON, POOLED_LABEL_REASON, Screen, format_warnings
from byzflow.learning.readers.columns import FILE_GROUP, MANY_WORDS_REASON, as_input, select_rows
from byzflow.learning.samples import MAX_CLASSES, ReadOptions, Samples, Words

MAX_SITES = 100
MIN_SITE_ROWS = 15  # smaller parts are simulated clients, which could not describe their data
MAX_SERIAL_DIGITS = 3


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


@dataclass(frozen=True)
class _Site:
    screen: Screen
    claim: Description


def describe_sites(
    samples: Samples, test: Samples | None, rows: Rows, task: Task | None, options: ReadOptions, sorts_words: bool
) -> tuple[Description, list[str]]:
    """Return the description of a table with several sites, and the warnings about it.

    Centres and scales are those of all `rows`. With `sorts_words`, the words have the order that nodes give them.
    """
    missing = options.missing_everywhere
    label = describe_file(replace(samples, columns={}, hidden=()), test, rows, task, missing, options.min_rows).label
    sites = [_screen_site(site, label, options) for site in _split_sites(samples)]
    warned: dict[str, str] = {}
    if all(_is_withheld(site.claim.label) for site in sites):  # no nodes could train, so only a simulation has these
        sites = [_screen_site(samples, label, options)]
        if not _is_withheld(sites[0].claim.label):
            warned[label.name] = POOLED_LABEL_REASON
    for site in sites:
        warned = site.screen.list_warned() | warned
    columns = _agree_on_columns(samples, rows, sites, options, warned)
    for name, reason in Screen(samples, options).list_warned().items():
        if not columns[name].width:
            warned.setdefault(name, reason)
    used_label = _withhold_classes(label, [site.claim.label for site in sites])
    if set(label.classes) - set(used_label.classes):
        warned.setdefault(label.name, FEW_PEOPLE_REASON)
    specs = [*columns.values()]
    if sorts_words:
        specs = [structs.replace(spec, words=sort_words(spec.words), shares=()) for spec in specs]
    return Description(label=used_label, columns=tuple(specs)), [*format_warnings(warned)]


def _screen_site(samples: Samples, label: Label, options: ReadOptions) -> _Site:
    task: Task = "classification" if label.classes else "regression"
    screen = Screen(samples, options)
    claim = describe_site(samples, None, task, None, options.missing_everywhere, options.min_rows, screen, MAX_CLASSES)
    return _Site(screen, claim)


def _agree_on_columns(
    samples: Samples, rows: Rows, sites: Sequence[_Site], options: ReadOptions, warned: dict[str, str]
) -> dict[str, Input]:
    """Return the columns on which honest sites agree, and remove the complete ones from `warned`."""
    missing = options.missing_everywhere
    agreed = {column.name: column for column in merge_columns([site.claim for site in sites], 0)}
    tables = {**samples.columns, **dict(samples.hidden)}
    columns = {}
    for name in (*samples.columns, *samples.unused):
        spec = agreed[name]
        if spec.kind == "word":
            column = as_words(tables[name], missing)
            words = tuple(word for word in column.words if word in spec.words)
            spec = describe_words(name, column, words, rows, missing, "")
            if all(word in words for word in list_common_words(column, options.min_rows)):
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
    names = []
    for index, cell in enumerate(cells):
        is_serial_number = cell.isdecimal() and len(cell) <= MAX_SERIAL_DIGITS
        is_shared = people[cell] >= options.min_rows and not _is_divided_by_person(options)
        names.append(cell if is_serial_number or is_shared else f"part-{index}")
    return tuple(names)


def _is_divided_by_person(options: ReadOptions) -> bool:
    return bool(options.person) and fold_name(options.group) == fold_name(options.person)


def _split_sites(samples: Samples) -> Iterator[Samples]:
    assert samples.groups is not None
    codes = np.unique(samples.groups, return_inverse=True)[1]
    for code in range(codes.max() + 1):
        yield _select_site(samples, codes == code)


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
