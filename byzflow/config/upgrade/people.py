"""Finds the column that 0.16 took for the person by its header, for the runs that it stored without `data.person`."""

import re
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from pathlib import Path

import numpy as np

from byzflow.config.config import Config, is_data_path
from byzflow.config.data import load_configured_description, make_read_options
from byzflow.errors import ByzflowError
from byzflow.learning.description.schema import Description, fold_name
from byzflow.learning.description.screening import count_values, encode_values
from byzflow.learning.readers.dispatch import read_samples
from byzflow.learning.samples import EACH_ROW, MIN_ROWS, Column, ReadOptions, Samples, Words
from byzflow.learning.splits.person_split import Indices, number_people

ROLE = "(pat|patient|subject|person|participant|customer|client|user|member|employee|student)"
ID_HEADER = re.compile(rf"\b{ROLE}(en)? ?(id|no|nr|num|number|code|key|ref)$|^(pid|mrn|ssn|pseudonym)$")
MIN_PEOPLE = 8
MAX_PERSON_SHARE = 0.25
MAX_PAIRS = 2000
MIN_RELATED_ERRORS = 2.0


def find_person(config: Config, description: Description | None = None) -> tuple[str | None, bool]:
    """Return the value of `data.person` that repeats the split of 0.16, and whether the data have a test set.

    That value is None unless the data are a table that can be read.
    """
    if config.data.reader is not None or not is_data_path(config.data.name):
        return None, False
    try:
        options = replace(make_read_options(config), person="")
        description = description or load_configured_description(config)
        if description is not None:
            options = description.adapt_read_options(options)
        stamp = Path(config.data.name).stat()
        return _read_person(Path(config.data.name), (stamp.st_mtime_ns, stamp.st_size), options)
    except ByzflowError:
        return None, False


def holds_out_recognized_people(config: Config) -> bool:
    """Return whether a run without `data.person` held out whole people: for its test set, or for further sets."""
    data = config.data
    if data.person is not None or data.split == "rows":
        return False
    person, has_test_set = find_person(config)
    has_holdouts = not has_test_set or data.validation is not None or data.own_test is not None
    return person not in (None, EACH_ROW) and has_holdouts


@lru_cache(maxsize=64)
def _read_person(path: Path, stamp: tuple[int, int], options: ReadOptions) -> tuple[str | None, bool]:
    samples, test = read_samples(path, options)
    if samples.array is not None:
        return None, False
    columns = {**samples.columns, **dict(samples.hidden)}
    inputs = [*(options.inputs or ()), *(name for name, kind in options.kinds if kind != "unused")]
    skipped = {*map(fold_name, (options.group, *inputs))}
    ids = {
        name: count_values(column)
        for name, column in columns.items()
        if fold_name(name) not in skipped and _is_id(name, column, name in samples.columns)
    }
    if all(len(sizes) < MIN_ROWS for sizes in ids.values()):  # the clients of a federation are its sites
        ids = {name: sizes for name, sizes in ids.items() if "client" not in fold_name(name)}
    person = max(ids, key=lambda name: len(ids[name]), default="")
    people = number_people(replace(samples, hidden=tuple(columns.items())), person)
    if people is None or not people.any() or _are_numbered_at_each_site(people, samples):
        person = EACH_ROW
    return person, test is not None


def _is_id(header: str, column: Column, is_input: bool) -> bool:
    words = " ".join(re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", header).lower()))
    if not (ID_HEADER.search(words) or re.fullmatch(ROLE, words)) or not _is_discrete(column):
        return False
    sizes = count_values(column)
    if 2 * sizes.sum() <= len(column):
        return False
    if ID_HEADER.search(words):
        return True
    if is_input and isinstance(column, Words) and not any(re.search(r"\d| [A-Z]", word) for word in column.words):
        return False  # a "subject" may be maths or physics
    return len(sizes) >= MIN_PEOPLE and bool(sizes.max() <= MAX_PERSON_SHARE * sizes.sum())


def _is_discrete(column: Column) -> bool:
    return isinstance(column, Words) or not (np.nan_to_num(column.values) % 1).any()


def _are_numbered_at_each_site(people: Indices, samples: Samples) -> bool:
    """Return whether each site has an id once, and none that a larger site lacks, and their classes agree by chance."""
    if samples.groups is None or samples.labels is None or not _is_discrete(samples.labels):
        return False
    sites = np.unique(samples.groups, return_inverse=True)[1]
    if len(np.unique(people * len(people) + sites)) < len(people):
        return False
    ids_by_site = sorted((people[sites == site] for site in range(sites.max() + 1)), key=len)
    if not all(np.isin(smaller, larger).all() for smaller, larger in pairwise(ids_by_site)):
        return False
    order = np.argsort(people, kind="stable")
    starts = np.flatnonzero(np.diff(people[order]) == 0)
    starts = starts[:: 1 + len(starts) // MAX_PAIRS]
    labels = encode_values(samples.labels)
    first, second = labels[order[starts]], labels[order[starts + 1]]
    p, q = (np.bincount(side, minlength=labels.max() + 1) / len(starts) for side in (first, second))
    chance = p @ q
    variance = max(0.0, float(chance + chance**2 - (p * q) @ (p + q)))  # of one pair, as for Cohen's kappa
    excess = np.count_nonzero(first == second) - len(starts) * chance
    return bool(excess <= MIN_RELATED_ERRORS * np.sqrt(len(starts) * variance))
