"""Hold out whole people. A model that is tested on further rows of its training patients looks better than it is."""

import logging
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.learning.description.screening import encode_people
from byzflow.learning.partitions import hold_out
from byzflow.learning.readers.cells import MISSING
from byzflow.learning.samples import Samples

log = logging.getLogger("byzflow.data")
Indices = NDArray[np.int64]


def number_people(samples: Samples, column_name: str) -> Indices | None:
    """Return the person of each row, or None if nobody has two rows. A row without an id is a person of its own.

    People are numbered as they first appear. The reader's codes may be hashes, which differ between processes.
    """
    codes = encode_people(samples, column_name)
    if codes is None:
        return None
    has_id = codes >= 0
    first_rows = np.unique(codes[has_id], return_index=True)[1]
    if len(first_rows) == has_id.sum():
        return None
    numbers = first_rows.argsort().argsort()
    return np.where(has_id, numbers[codes], len(numbers) + np.arange(len(codes)))


def count_shared_people(train: Samples, test: Samples) -> int:
    """Return how many ids in the one `kept` column of a test set are in the training set; at their site, if known."""
    trained = _list_ids_with_sites(train)
    trained |= {(id, "") for id, _ in trained}
    return len(_list_ids_with_sites(test) & trained)


def _list_ids_with_sites(samples: Samples) -> set[tuple[str, str]]:
    (cells,) = samples.kept.values()
    sites = [""] * len(cells) if samples.groups is None else samples.groups.tolist()
    return {(id.casefold(), site) for id, site in zip(map(str.strip, cells), sites, strict=True) if id not in MISSING}


def split_by_person(
    people: Indices, sites: NDArray[Any] | None, order: Indices, share: float
) -> tuple[Indices, Indices] | None:
    """Return the training rows and the held-out rows in a random `order`; None if no site can spare a person."""
    parts = [np.arange(len(people))]
    if sites is not None:
        codes = np.unique(sites, return_inverse=True)[1]
        parts = np.split(np.argsort(codes), np.bincount(codes).cumsum()[:-1])
    is_held = _choose_held_rows(people, parts, share, np.random.default_rng(order[:8]), min_per_part=0)[order]
    if not is_held.any():
        return None
    return order[~is_held], order[is_held]


def hold_out_people(
    people: Indices | None, parts: Sequence[Indices], share: float, seed: int
) -> tuple[list[Indices], list[Indices]]:
    """Return the training and test rows of each node. With `people`, no node trains on another one's test people."""
    train, test = hold_out(parts, share, seed=seed)
    if people is None:
        return train, test
    is_held = _choose_held_rows(people, parts, share, np.random.default_rng([seed, 2]), min_per_part=1)
    num_small = 0
    for node, part in enumerate(parts):
        if is_held[part].any():
            train[node] = part[~is_held[part]]
            test[node] = part[is_held[part]]
        else:
            num_small += 1
    if num_small:
        log.warning("data.own_test: %d nodes cannot spare a person, so they split rows: use fewer nodes", num_small)
    return train, test


def _choose_held_rows(
    people: Indices, parts: Sequence[Indices], share: float, rng: np.random.Generator, min_per_part: int
) -> NDArray[np.bool_]:
    """Return for each row whether its person is held out. Each part keeps a person to train on."""
    is_held = np.zeros(people.max() + 1, bool)
    is_decided = np.zeros_like(is_held)
    num_decided = 0
    num_held = 0
    for part in parts:
        members = rng.permutation(np.unique(people[part]))
        undecided = members[~is_decided[members]]
        is_decided[undecided] = True
        num_decided += len(undecided)
        due = max(1, round(share * num_decided)) - num_held  # a running total, so that rounding errors do not add up
        count = max(0, due, min_per_part - int(is_held[members].sum()))
        chosen = undecided[:count]
        is_held[chosen] = True
        num_held += len(chosen)
        if len(members) and is_held[members].all():
            is_held[members[0]] = False
            num_held -= 1
    return is_held[people]
