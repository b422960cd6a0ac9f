"""A table with the rows of several sites. Each site's rows are judged as its own node would judge them.

If the table shows no person, a simulation also uses the values that sites withhold only for their few rows.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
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
from byzflow.learning.description.people import MAX_PERSON_ROWS
from byzflow.learning.description.schema import RARE, Description, Input, Label, fold_name, sort_words
from byzflow.learning.description.screening import (
    DOUBT_REASON,
    FEW_PEOPLE_REASON,
    POOLED_LABEL_REASON,
    Screen,
    format_doubt,
    format_warnings,
)
from byzflow.learning.readers.columns import FILE_GROUP, MANY_WORDS_REASON, as_input, select_rows
from byzflow.learning.readers.personal_columns import (
    explain_by_name,
    explain_if_personal,
    has_contacts,
    has_full_names,
    is_id_name,
    is_person_name,
    lists_people,
)
from byzflow.learning.samples import EACH_ROW, MAX_CLASSES, MAX_WORDS, ReadOptions, Samples, Words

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
    samples: Samples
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
    if options.screens_as_sites:
        for site in sites:
            site.screen.check_words_countable()
    pooled = Screen(samples, options, is_site=False)
    warned: dict[str, str] = {}
    for site in sites:
        warned = site.screen.list_warned() | warned
    columns = _agree_on_columns(samples, rows, sites, options, warned)
    for name, reason in pooled.list_warned().items():
        if not columns[name].width:
            warned.setdefault(name, reason)
    used_label = _agree_on_label(samples, label, sites, options, warned)
    warnings: list[str] = []
    if not options.screens_as_sites:
        for name in _list_long_columns(samples, columns, pooled):
            warned.pop(name, None)
            if lists_people(name, as_words(dict(samples.hidden)[name], missing)):
                columns[name] = Input(name=name, kind="unused", reason=MANY_WORDS_REASON)
            warnings.append(_describe_long_column(columns[name]))
        if not pooled.shows_person and not any(site.screen.has_ids for site in sites):
            wider_columns = _pool_columns(samples, rows, columns, sites, options)
            columns |= wider_columns
            names = [*wider_columns]
            wider_label = _pool_classes(label, used_label, sites)
            if wider_label != used_label:
                used_label = wider_label
                names.append(label.name)
            if names:
                warned = {name: reason for name, reason in warned.items() if name not in names}
                warnings.append(
                    f"this run uses values of column {', '.join(names)} that deployed sites would withhold for their "
                    'few rows: list them in data.description to deploy this model, or set data.screening = "sites"'
                )
    doubted = {
        name for site in sites for name in site.screen.doubted if name in samples.columns and columns[name].width
    }
    for name in sorted(doubted):  # a site may have too few of the people to show them
        if pooled.looks_like_people(name, as_words(samples.columns[name], missing)):
            columns[name] = Input(name=name, kind="unused", reason=DOUBT_REASON)
            warned[name] = DOUBT_REASON
            doubted.remove(name)
    if doubted:
        warnings.append(format_doubt(sorted(doubted)))
    specs = [*columns.values()]
    if sorts_words:
        specs = [structs.replace(spec, words=sort_words(spec.words), shares=()) for spec in specs]
    return Description(label=used_label, columns=tuple(specs)), [*format_warnings(warned), *warnings]


def _screen_site(samples: Samples, label: Label, options: ReadOptions) -> _Site:
    task: Task = "classification" if label.classes else "regression"
    screen = Screen(samples, options, is_site=True)
    claim = describe_site(samples, None, task, None, options.missing_everywhere, options.min_rows, screen, MAX_CLASSES)
    return _Site(samples, screen, claim)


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


def _agree_on_label(
    samples: Samples, label: Label, sites: Sequence[_Site], options: ReadOptions, warned: dict[str, str]
) -> Label:
    """Return the label on which honest sites agree, and add it to `warned` if they withhold a part of it."""
    site_labels = [site.claim.label for site in sites]
    if all(map(_is_withheld, site_labels)):  # no nodes could train, so only a simulation has such sites
        pooled = _screen_site(samples, label, options).claim.label
        site_labels = [pooled]
        if not _is_withheld(pooled):
            warned[label.name] = POOLED_LABEL_REASON
    agreed = _withhold_classes(label, site_labels)
    if set(label.classes) - set(agreed.classes):
        warned.setdefault(label.name, FEW_PEOPLE_REASON)
    return agreed


def _list_long_columns(samples: Samples, agreed: Mapping[str, Input], pooled: Screen) -> list[str]:
    """Return the agreed columns that have too many words in the whole table, and may be the names of its people."""
    if pooled.is_person_known:
        return []
    names = [name for name, reason in samples.unused.items() if reason == MANY_WORDS_REASON]
    return [name for name in names if agreed[name].width and not pooled.is_listed(name)]


def _describe_long_column(column: Input) -> str:
    """Return the warning for a column of `_list_long_columns`, which is unused if it shows people."""
    name = column.name[:80]
    if not column.width:
        return (
            f"column {name} is not used, as its over {MAX_WORDS} categories look like people: if they are people, "
            "set data.person to it; else list the columns to use in data.inputs"
        )
    return (
        f"column {name} has over {MAX_WORDS} categories, and the model stores {len(column.words)} of them: if they are "
        f"people, or to ignore the column, set data.exclude = {json.dumps([name], ensure_ascii=False)}"
    )


def _pool_columns(
    samples: Samples, rows: Rows, agreed: Mapping[str, Input], sites: Sequence[_Site], options: ReadOptions
) -> dict[str, Input]:
    """Return the columns that gain inputs if the rows of all sites are counted together."""
    missing = options.missing_everywhere
    wider = {}
    for name, column in samples.columns.items():
        if not isinstance(column, Words) and agreed[name].width:
            continue
        if explain_if_personal(name, column) or any(site.screen.explain_if_unused(name) for site in sites):
            continue
        if isinstance(column, Words):
            column = as_words(column, missing)
            common = set(list_common_words(column, options.min_rows))
            for site in sites:
                common -= site.screen.tied_words.get(name, set())
            words = tuple(word for word in column.words if word in common or word in agreed[name].words)
            spec = describe_words(name, column, words, rows, missing, "")
        else:
            spec = describe_numbers(name, as_numbers(name, column, missing)[rows], missing, options.min_rows)
        if spec.width > agreed[name].width:
            wider[name] = spec
    return wider


def _pool_classes(label: Label, agreed: Label, sites: Sequence[_Site]) -> Label:
    """Return the agreed label, with the classes of `label` that the sites withhold only for their few rows."""
    if label == agreed or not label.classes:
        return agreed
    common = set(label.classes)
    for site in sites:
        assert site.samples.labels is not None
        common -= site.screen.list_rare_classes(as_words(site.samples.labels))
    return _withhold_classes(label, [agreed, Label(classes=tuple(common))])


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
    if options.person not in ("", EACH_ROW):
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
