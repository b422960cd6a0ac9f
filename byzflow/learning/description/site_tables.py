"""A table with the rows of several sites. Each site's rows are judged as its own node would judge them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from byzflow.learning.description.claims import CONSTANT_REASON, merge_columns
from byzflow.learning.description.encoding import Rows, as_numbers, as_words
from byzflow.learning.description.inference import Task, describe_file, describe_numbers, describe_site, describe_words
from byzflow.learning.description.people import MAX_PERSON_ROWS
from byzflow.learning.description.schema import RARE, Description, Label, fold_name, sort_words
from byzflow.learning.description.screening import FEW_PEOPLE_REASON, POOLED_LABEL_REASON, Screen
from byzflow.learning.readers.columns import FILE_GROUP, MANY_WORDS_REASON, as_input, select_rows
from byzflow.learning.readers.personal_columns import (
    explain_by_name,
    explain_if_personal,
    has_contacts,
    has_full_names,
    is_id_name,
    is_person_name,
)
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


def describe_sites(
    samples: Samples, test: Samples | None, rows: Rows, task: Task | None, options: ReadOptions, sorts_words: bool
) -> tuple[Description, dict[str, str]]:
    """Return a description with the columns, words and classes on which honest sites agree, and `Screen.list_warned`.

    Centres and scales are those of all `rows`. With `sorts_words`, the words have the order that nodes give them.
    """
    missing = options.missing_everywhere
    label = describe_file(replace(samples, columns={}, hidden=()), test, rows, task, missing, options.min_rows).label
    site_task: Task = "classification" if label.classes else "regression"
    claims = []
    warned: dict[str, str] = {}
    for site in _split_sites(samples):
        screen = Screen(site, options, is_site=True)
        claims.append(describe_site(site, None, site_task, None, missing, options.min_rows, screen, MAX_CLASSES))
        warned = screen.list_warned() | warned
    agreed = {column.name: column for column in merge_columns(claims, 0)}
    tables = {**samples.columns, **dict(samples.hidden)}
    columns = []
    for name in (*samples.columns, *samples.unused):
        spec = agreed[name]
        if spec.kind == "word":
            column = as_words(tables[name], missing)
            words = tuple(word for word in column.words if word in spec.words)
            spec = describe_words(name, column, sort_words(words) if sorts_words else words, rows, missing, "")
            if all(word in words for word, count in column.count_rows().items() if count >= options.min_rows):
                warned.pop(name, None)  # other sites name the words that one withholds
        elif spec.kind == "number" or spec.reason == CONSTANT_REASON:
            spec = describe_numbers(name, as_numbers(name, tables[name], missing)[rows], missing, options.min_rows)
            warned.pop(name, None)
        columns.append(spec)
    pooled_warned = Screen(samples, options, is_site=False).list_warned()
    for spec in columns:
        if not spec.width and spec.name in pooled_warned:
            warned.setdefault(spec.name, pooled_warned[spec.name])
    site_labels = [claim.label for claim in claims]
    if all(map(_is_withheld, site_labels)):  # no nodes could train, so only a simulation has such sites
        screen = Screen(samples, options, is_site=True)
        pooled = describe_site(samples, None, site_task, None, missing, options.min_rows, screen, MAX_CLASSES)
        site_labels = [pooled.label]
        if not _is_withheld(pooled.label):
            warned[label.name] = POOLED_LABEL_REASON
    agreed_label = _withhold_classes(label, site_labels)
    if set(label.classes) - set(agreed_label.classes):
        warned.setdefault(label.name, FEW_PEOPLE_REASON)
    return Description(label=agreed_label, columns=tuple(columns)), warned


def name_groups(cells: Sequence[str], samples: Samples, options: ReadOptions) -> tuple[str, ...]:
    """Return the name of each part of the data: its cell, or part-0, part-1 and so on if that may tell a person."""
    if samples.array is not None or options.group == FILE_GROUP:
        return tuple(cells)
    assert samples.groups is not None
    column = Words.from_cells([*map(str, samples.groups.tolist())])
    rows = column.count_rows()
    is_personal = _are_groups_personal(column, options)
    names = []
    for index, cell in enumerate(cells):
        is_serial_number = cell.isdecimal() and len(cell) <= MAX_SERIAL_DIGITS
        is_shared = not is_personal and rows[cell] >= options.min_rows
        names.append(cell if is_serial_number or is_shared else f"part-{index}")
    return tuple(names)


def _is_divided_by_person(options: ReadOptions) -> bool:
    group = fold_name(options.group)
    if options.person:
        return group == fold_name(options.person)
    return is_person_name(options.group) and "client" not in group  # the clients of a federation are its sites


def _are_groups_personal(column: Words, options: ReadOptions) -> bool:
    if _is_divided_by_person(options) or has_contacts(column) or has_full_names(options.group, column):
        return True
    if options.person or "client" in fold_name(options.group):
        return False
    if explain_by_name(options.group, column) and not is_id_name(options.group):
        return True
    has_few_rows = np.median([*column.count_rows().values()]) <= MAX_PERSON_ROWS
    return bool(has_few_rows and explain_if_personal(options.group, column))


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
