"""The shell patterns by which the options `local` and `heads` select arrays."""

import glob
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from itertools import accumulate
from typing import Any

from byzflow.common.arrays.module_arrays import strip_wrappers
from byzflow.errors import ArgumentError, SpecError, sanitize_line


def list_patterns(option: str, patterns: Any) -> tuple[str, ...]:
    is_list = isinstance(patterns, Sequence) and not isinstance(patterns, str)
    if not is_list or not all(isinstance(pattern, str) for pattern in patterns):
        raise ArgumentError(f'{option} must be a list of shell patterns, such as ["heads.*"], got {patterns!r:.80}')
    return tuple(patterns)


def is_match(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(strip_wrappers(name), pattern)


def select_names(option: str, names: Collection[str], patterns: Sequence[str]) -> set[str]:
    """Return the names that match a pattern. Raises SpecError for a pattern that matches none."""
    selected = set()
    for pattern in patterns:
        matches = [name for name in names if is_match(name, pattern)]
        if not matches:
            examples = sanitize_line(", ".join(get_close_matches(pattern, names, cutoff=0)))
            raise SpecError(f"{option}: {pattern!r} matches no parameter or buffer; the nearest names are {examples}")
        selected.update(matches)
    return selected


def find_patterns(names: Collection[str], all_names: Collection[str]) -> dict[str, str]:
    """Return for each name the pattern of the largest submodule that has only such arrays."""
    too_wide = {pattern for name in set(all_names).difference(names) for pattern in _list_enclosing(name)[:-1]}
    return {name: next(part for part in _list_enclosing(name) if part not in too_wide) for name in names}


def summarize_names(names: Collection[str], all_names: Collection[str]) -> list[str]:
    """Return the fewest patterns that select these arrays."""
    return list(dict.fromkeys(find_patterns(names, all_names).values()))


def _list_enclosing(name: str) -> list[str]:
    """Return the patterns of an array's modules, the outermost first, and then that of the array alone."""
    *parents, _ = parts = glob.escape(strip_wrappers(name)).split(".")
    return [f"{path}*" for path in accumulate(f"{parent}." for parent in parents)] + [".".join(parts)]
