"""Load a file or folder as tensors: read it, describe it, split it into training and test samples, and encode it."""

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec import structs
from numpy.typing import NDArray

from byzflow.errors import DataError, SpecError, suggest_names
from byzflow.layout import create_on_cpu
from byzflow.learning.datasets import SiteFindings, Split, attach_people, attach_site_findings, mark_groups_as_files
from byzflow.learning.description.encoding import (
    Findings,
    encode_inputs,
    encode_labels,
    suggest_columns,
)
from byzflow.learning.description.inference import Task, describe_file
from byzflow.learning.description.odd_sites import (
    MAX_NAMED_UNITS,
    OddUnit,
    list_odd_classes,
    list_odd_units,
    measure_sites,
)
from byzflow.learning.description.schema import Description, fold_name, format_number, join_words
from byzflow.learning.description.screening import (
    Screen,
    ask_for_person,
    check_headers,
    format_disclosure,
    format_warnings,
)
from byzflow.learning.description.site_tables import DESCRIBE_STEP, MAX_SITES, describe_sites, has_sites, name_groups
from byzflow.learning.readers.columns import format_reason
from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.samples import EACH_ROW, Numbers, ReadOptions, Samples, Words
from byzflow.learning.splits.person_split import Indices, count_shared_people, number_people, split_by_person

log = logging.getLogger("byzflow.data")
MAX_SHOWN_COLUMNS = 40
MAX_SHOWN_CLASSES = 20
FAR_MAGNITUDE = 10.0


@create_on_cpu
def load_file(
    name: str,
    *,
    label: str = "",
    column: str = "",
    seed: int = 0,
    test_share: float = 0.25,
    options: ReadOptions | None = None,
    task: Task | None = None,
    description: Description | None = None,
    scales_words: bool = True,
) -> Split:
    """Return the data of a file or folder. A seeded share of the samples is held out, unless the file has a test set.

    `label` is the column of a table with the classes, and `column` the one by which the data are divided: `user` for
    LEAF, `folder` for images. The samples are encoded by `description`. Without one, it is inferred from the training
    samples, for this `task`. `options` are further options of the reader. Without `scales_words`, the inputs of words
    in an inferred description are 0 and 1.

    Raises DataError, with the file and the next step, for data that cannot be learnt.
    """
    options = options or ReadOptions()
    path, options = Path(name), replace(options, label=label or options.label, group=column or options.group)
    stamp = path.stat()
    identity = stamp.st_mtime_ns, stamp.st_size
    return _read_cached(path, identity, options, seed, test_share, task, description, scales_words)


def read_raw(path: Path, options: ReadOptions) -> tuple[Samples, Samples | None]:
    """Return the samples of a file, and its own test set. An array (n, d) becomes the columns "1" to "d"."""
    with prefix_errors_with_path(path):
        samples, test = read_samples(path, options)
    if samples.array is not None and (options.person or options.inputs is not None):
        key = "data.person" if options.person else "data.inputs"
        raise DataError(f"{path} has images or arrays, and {key} names columns of a table: remove this key")
    if options.is_strict and not options.person and samples.array is None and len(samples):
        raise DataError(f"{path}: {ask_for_person(samples)}")
    return as_table(samples), None if test is None else as_table(test)


def as_table(samples: Samples) -> Samples:
    """Return samples that are plain rows of numbers as a table, and others as they are. Bytes are pixels."""
    array = samples.array
    if array is None or array.ndim != 2 or array.dtype == np.uint8:
        return samples
    columns = {str(number): Numbers(column) for number, column in enumerate(array.T, 1)}
    return replace(samples, array=None, columns=columns)


def check_excluded(path: Path, samples: Samples, options: ReadOptions) -> None:
    """Raise DataError if the options exclude a column that the file lacks: a misspelt id would stay an input."""
    names = [*samples.columns, *samples.unused]
    for name, kind in options.kinds:
        if kind == "unused" and fold_name(name) not in map(fold_name, samples.unused):
            hint = suggest_names(name, names)
            raise DataError(f"{path} has no input column {name!r}, which data.exclude names; {hint}")


@contextmanager
def prefix_errors_with_path(path: Path) -> Iterator[None]:
    try:
        yield
    except (DataError, SpecError) as error:
        raise DataError(str(error) if str(path) in str(error) else f"{path}: {error}") from None
    except MemoryError:
        raise DataError(f"{path} does not fit into memory: use fewer samples or columns, or allow more") from None


def make_empty_split(description: Description) -> Split:
    """Return the data of a node that has none."""
    x = torch.empty((0, *description.shape))
    y = torch.empty(0, dtype=torch.int64 if description.target_scale is None else torch.float32)
    summary = f"no samples here; the model expects {_format_shape(description)} numbers"
    lines = [summary, *_format_column_lines(description, Findings()), _format_label_line(description, None)]
    return _make_split(description, (x, y), (x, y), told="\n".join(lines))


@lru_cache(maxsize=2)
def _read_cached(
    path: Path,
    stamp: tuple[int, int],
    options: ReadOptions,
    seed: int,
    test_share: float,
    task: Task | None,
    description: Description | None,
    scales_words: bool,
) -> Split:
    """Return the data of a file. The cache serves the runs of a sweep, and `stamp` invalidates it."""
    samples, test = read_raw(path, options if description is None else description.adapt_read_options(options))
    with prefix_errors_with_path(path):
        if description is not None and not len(samples) and test is None:
            return make_empty_split(description)
        people = number_people(samples, options.person)
        held_people = None if options.splits_rows else people
        if test is None:
            is_tiny_site = description is not None and not round(len(samples) * test_share)
            rows, test_rows = _split_samples(samples, held_people, seed, 0 if is_tiny_site else test_share)
        else:
            rows, test_rows = np.arange(len(samples)), np.arange(len(test))
        is_inferred = description is None
        refusal = ""
        if description is None:
            check_excluded(path, samples, options)
            if samples.pooled_file:
                raise DataError(f"{samples.pooled_file} repeats the rows of the other files: move it out of the folder")
            description, refusal = _infer_description(path, samples, test, rows, options, task, scales_words)
            if any(column.width and column.name in samples.unused for column in description.columns):
                samples, test = read_raw(path, description.adapt_read_options(options))  # each site has few words
        screen = Screen(samples, options)  # for the words that a warning may show
        x, y, rows, findings = _encode_rows(path, description, samples, rows, screen)
        test_samples = samples if test is None else test
        test_x, test_y, test_rows, test_findings = _encode_rows(path, description, test_samples, test_rows, screen)
        _check_columns(path, description, samples, findings, test_findings, screen)
    if test is not None:
        _warn_of_people_in_test_files(path, options)
    elif people is not None and np.isin(people[test_rows], people[rows]).any():
        step = 'start a new run with data.split = "person"' if options.splits_rows else "a site needs two people"
        _warn_once(f"{path}: the same people are in the training and test sets, so metrics may be too good: {step}")
    for name, count in test_findings.missing.items():
        findings.missing[name] += count
    labels = torch.cat([y, test_y])
    notes = (*samples.notes, *(() if test is None else test.notes))
    summary = _format_summary(path, description, len(labels), findings, notes)
    lines = [summary, *_format_column_lines(description, findings), _format_label_line(description, labels)]
    if description.columns:
        lines.append(f"model files and checkpoints store {format_disclosure(description)}")
    groups = _encode_groups(path, samples, rows, test_samples, test_rows, options)
    split = _make_split(description, (x, y), (test_x, test_y), told="\n".join(lines), **groups)
    odd_units = _compare_sites(path, split, samples, rows, options.min_rows)
    spoiled = next((odd for odd in odd_units if odd.spoils_scale), None)
    if spoiled is not None and is_inferred:  # a trimmed scale would harm a healthy site with large values
        refusal = (
            f"{spoiled.finding} for all sites, and the most extreme value there is {format_number(spoiled.extreme)}: "
            "correct the unit or the cell, or add a marker to data.missing; or if the values are right, use the scale "
            f"of all sites: {DESCRIBE_STEP}"
        )
    units = tuple(odd.finding for odd in odd_units[:MAX_NAMED_UNITS])
    split = attach_site_findings(split, SiteFindings(units, refusal and f"{path}: {refusal}"))
    if samples.are_groups_files:
        split = mark_groups_as_files(split)
    return split if held_people is None else attach_people(split, held_people[rows])


def _split_samples(samples: Samples, people: Indices | None, seed: int, share: float) -> tuple[Indices, Indices]:
    """Return the training rows and the test rows. With `people`, nobody is in both, unless the sites are too small."""
    rows, test_rows = _split_train_test(len(samples), seed, share)
    if people is not None and 0 < share < 1:
        by_person = split_by_person(people, samples.groups, np.concatenate([test_rows, rows]), share)
        if by_person is not None:
            return by_person
    if samples.groups is not None and share < 1:
        return _keep_training_rows_of_sites(samples.groups, rows, test_rows)
    return rows, test_rows


def _warn_of_people_in_test_files(path: Path, options: ReadOptions) -> None:
    if options.person in ("", EACH_ROW) or options.splits_rows:
        return
    try:
        train, test = read_raw(path, replace(options, keep=(options.person,)))
    except DataError:  # a test file needs no ids
        return
    if test is not None and (count := count_shared_people(train, test)):
        _warn_once(
            f"{path}: {count:,} people of the test files are also in the training files, so metrics may be too good: "
            'move their rows, or set data.split = "rows" if that is intended'
        )


def _infer_description(
    path: Path,
    samples: Samples,
    test: Samples | None,
    rows: NDArray[np.int64],
    options: ReadOptions,
    task: Task | None,
    scales_words: bool,
) -> tuple[Description, str]:
    """Return the description of a file, and a refusal or "". Warns of the categories that it may lack."""
    refusal = ""
    if has_sites(samples, options):
        description, warnings, refusal = describe_sites(
            samples, test, rows, task, options, sorts_words=not scales_words
        )
    else:
        screen = Screen(samples, options)
        description = describe_file(samples, test, rows, task, screen)
        warnings = [*format_warnings(screen.list_warned())]
    check_headers(samples, description, options, [name for name, _ in options.kinds])
    for line in warnings:
        _warn_once(f"{path}: {line}")
    if not scales_words:
        columns = tuple(structs.replace(column, shares=()) for column in description.columns)
        description = structs.replace(description, columns=columns)
    try:
        description.check()
    except DataError as error:
        raise DataError(refusal or str(error)) from None
    return description, refusal


def _keep_training_rows_of_sites(
    groups: NDArray[Any], rows: NDArray[np.int64], test_rows: NDArray[np.int64]
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the split, in which a tiny site trains on its rows if the test would take them all."""
    names, codes = np.unique(groups, return_inverse=True)
    is_lost = ~np.isin(codes[test_rows], codes[rows])
    if len(names) > MAX_SITES or is_lost.all():
        return rows, test_rows
    return np.concatenate([rows, test_rows[is_lost]]), test_rows[~is_lost]


def _make_split(description: Description, train: tuple[Any, Any], test: tuple[Any, Any], **fields: Any) -> Split:
    names, scale = description.label.classes, description.target_scale
    return Split(*train, *test, description.outputs, names, target_scale=scale, description=description, **fields)


def _split_train_test(count: int, seed: int, share: float) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    order = np.random.default_rng([seed, 0]).permutation(count)
    cut = round(count * share)
    if not count or (0 < share < 1 and not 0 < cut < count):
        raise DataError(f"{count} samples are too few to test on a share of {share:g} of them")
    return order[cut:], order[:cut]


def _encode_rows(
    path: Path, description: Description, samples: Samples, rows: NDArray[np.int64], screen: Screen
) -> tuple[torch.Tensor, torch.Tensor, NDArray[np.int64], Findings]:
    """Return inputs and labels of the rows that have a usable label, the indices of these rows, and the findings."""
    assert samples.labels is not None
    labels, usable, unknown = encode_labels(description.label, samples.labels)
    if unknown:
        shown = _join_shown_words(unknown, screen.list_shown_classes())
        problem = f"the classes {shown} are not among {join_words(description.label.classes)}"
        step = "write them alike at all sites, or list them in data.description"
        if 2 * usable.sum() < len(usable):
            raise DataError(f"{problem}: {step}")
        _warn_once(f"{path}: {problem}, so {(~usable).sum():,} samples are not used: {step}")
    rows = rows[usable[rows]]
    inputs, findings = encode_inputs(description, samples, rows)
    return torch.from_numpy(inputs), torch.from_numpy(labels[rows]), rows, findings


def _join_shown_words(words: Sequence[str], common: Sequence[str]) -> str:
    """Return words of a column for a message. Of those that are not `common`, it has only the number."""
    shown = [word for word in words if word in common]
    return join_words([*shown, f"({len(words) - len(shown):,} not shown)"][: len(words)])


def _compare_sites(path: Path, split: Split, samples: Samples, rows: Indices, min_rows: int) -> list[OddUnit]:
    """Warn of sites with other classes or scales, and return the latter."""
    description = split.description
    if description is None or split.groups is None or description.array or len(split.group_names) > MAX_SITES:
        return []
    sites = Words(split.groups.numpy(), tuple(f"site {name}" for name in split.group_names))
    if classes := description.label.classes:
        by_site = {site: np.unique(split.train_y.numpy()[sites.codes == code]) for code, site in enumerate(sites.words)}
        for line in list_odd_classes({site: [classes[i] for i in labels] for site, labels in by_site.items()}):
            _warn_once(f"{path}: {line}")
    odd_units = [*list_odd_units(measure_sites(description, samples, rows, sites), min_rows)]
    for odd in odd_units:
        _warn_once(f"{path}: {odd.finding}: check the unit and the cells")
    return odd_units


@lru_cache(maxsize=8)
def _warn_once(message: str) -> None:
    log.warning("%s", message)


def _check_columns(
    path: Path, description: Description, samples: Samples, train: Findings, test: Findings, screen: Screen
) -> None:
    """Warn where the samples differ from the description. Raises DataError if too many columns are missing."""
    used = [column.name for column in description.columns if column.kind != "unused"]
    if only_test := [name for name in test.absent if name not in train.absent]:
        raise DataError(f"the samples to test on have no numbers in column {only_test[0]!r}: add the column")
    absent, hint = join_words(train.absent), suggest_columns(train.absent, [*samples.columns], description.columns)
    if 2 * len(train.absent) > len(used):
        raise DataError(f"the columns {absent} are missing: give them the same names at all sites{hint}")
    if train.absent:
        log.warning("%s lacks the columns %s: their values count as missing%s", path, absent, hint)
    described = {fold_name(column.name) for column in description.columns}
    if others := [name for name in samples.columns if fold_name(name) not in described]:
        log.warning("%s: the columns %s are not used, because the description lacks them", path, join_words(others))
    for name, words in (train.unknown | test.unknown).items():
        shown = _join_shown_words(words, screen.list_shown_words(name))
        _warn_once(f"{path}: column {name} has unknown or rare categories, which count as missing: {shown}")
    if far := [name for name, magnitude in train.magnitude.items() if magnitude > FAR_MAGNITUDE]:
        log.warning("%s: the numbers in %s are far from the common scale: check their unit", path, join_words(far))


def _encode_groups(
    path: Path, samples: Samples, rows: NDArray[Any], test: Samples, test_rows: NDArray[Any], options: ReadOptions
) -> dict[str, Any]:
    """Return the fields of a `Split` that say to which part of the data each sample belongs."""
    if samples.groups is None:
        return {}
    names, codes = np.unique(samples.groups[rows], return_inverse=True)
    cells = tuple(map(str, names))
    shown = name_groups(cells, samples, options)
    if shown != cells:
        _warn_once(
            f"{path}: cells of column {options.group} may identify people, so the results call these sites part-0, "
            "part-1 and so on: to name a node, set its name in nodes.addresses"
        )
    fields = {"groups": torch.from_numpy(codes), "group_names": shown}
    if test.groups is not None:
        indices = {name: index for index, name in enumerate(names.tolist())}
        fields["test_groups"] = torch.tensor([indices.get(name, -1) for name in test.groups[test_rows].tolist()])
    return fields


def _format_shape(description: Description) -> str:
    return " x ".join(map(str, description.shape))


def _format_summary(path: Path, description: Description, count: int, findings: Findings, notes: Iterable[str]) -> str:
    classes = description.label.classes
    task = f"{len(classes)} classes: {join_words(classes)}" if classes else "regression"
    parts = [f"{path.name}: {count:,} samples of {_format_shape(description)} numbers, {task}", *dict.fromkeys(notes)]
    if missing := sum(findings.missing[column.name] for column in description.columns if column.kind == "number"):
        parts.append(f"{missing:,} missing values are replaced by their column's mean")
    if (array := description.array) is not None and (array.low, array.high) != (0, 1):
        parts.append(f"pixels of {array.low:g} to {array.high:g} are scaled to 0 to 1")
    return "; ".join(parts)


def _format_column_lines(description: Description, findings: Findings) -> list[str]:
    """Return a line on the encoding of each column. Of a wide table, the unused columns come first."""
    columns = [*description.columns]
    if len(columns) > MAX_SHOWN_COLUMNS:
        columns.sort(key=lambda column: ("unused", "word", "number").index(column.kind))
    lines = []
    for column in columns[:MAX_SHOWN_COLUMNS]:
        if column.kind == "number":
            text = f"number, centre {column.centre:.4g}, scale {column.scale:.4g}"
        elif column.kind == "word":
            text = f"one-hot, {len(column.words)} categories: {join_words(column.words, 8)}"
        else:
            text = f"not used: {format_reason(column.reason) or 'the schema says so'}"
        missing = findings.missing.get(column.name)
        lines.append(f"column {column.name or '(no name)'}: {text}" + (f"; {missing:,} missing" if missing else ""))
    if (hidden := len(columns) - MAX_SHOWN_COLUMNS) > 0:
        lines.append(f"{hidden:,} more columns; `byzflow describe` lists all")
    return [" ".join(line.splitlines()) for line in lines]


def _format_label_line(description: Description, labels: torch.Tensor | None) -> str:
    label = description.label
    if not label.classes:
        return f"target {label.name}: number, centre {label.centre:.4g}, scale {label.scale:.4g}"
    if labels is None:
        return f"classes: {join_words(label.classes, MAX_SHOWN_CLASSES)}"
    counts = labels.bincount(minlength=len(label.classes)).tolist()
    shown = [f"{name:.25}: {count:,}" for name, count in zip(label.classes, counts, strict=True)]
    return f"samples of each class: {join_words(shown, MAX_SHOWN_CLASSES)}"
