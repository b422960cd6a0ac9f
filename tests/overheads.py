"""A pytest plugin that speeds up the suite: it caches entry points, and reduces garbage collection."""

import gc
import importlib.metadata
import sys
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

ALLOCATIONS_PER_COLLECTION = 20_000  # 700 by default
_read_entry_points = importlib.metadata.entry_points


@cache
def _read_entry_points_once(added_packages: tuple[tuple[Path, bytes], ...], **selection: str) -> Any:
    return _read_entry_points(**selection)


def find_entry_points(**selection: str) -> Any:
    """Return what `entry_points` does, which reads all packages for each command and Trainer.

    They are read again only if a test has changed the packages outside the environment.
    """
    folders = [
        Path(folder).absolute() for folder in sys.path if not str(folder).startswith((sys.prefix, sys.base_prefix))
    ]
    files = [file for folder in folders for file in folder.glob("*-info/entry_points.txt")]
    return _read_entry_points_once(tuple((file, file.read_bytes()) for file in files), **selection)


def pytest_addoption() -> None:
    """Replace the function in the earliest hook, before any module imports it."""
    importlib.metadata.entry_points = find_entry_points


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the libraries and the test cases from the garbage collector: each full pass would visit them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(ALLOCATIONS_PER_COLLECTION)
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> Iterator[None]:
    """Collect the garbage of each file, and hide what it has imported or cached from later passes."""
    yield
    gc.collect()
    gc.freeze()
