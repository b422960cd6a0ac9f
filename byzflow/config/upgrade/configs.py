"""Gives a configuration the reader, split and exchange with which an earlier release began its stored run."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from byzflow.config.config import Config, is_data_path, replace_keys
from byzflow.config.data import has_data_files, make_read_options
from byzflow.config.resolved import Resolved
from byzflow.config.stored_split import PERSON, TEST_FILES, agrees_on_description, finds_unpaired_test_files, is_folder
from byzflow.config.typed_file import prefix_errors
from byzflow.config.upgrade.people import find_person, holds_out_recognized_people
from byzflow.errors import SpecError
from byzflow.federation.runtime.saved_run import SavedRun
from byzflow.learning.description.schema import Description
from byzflow.learning.readers.columns import FEW_REPEATS_REASON, SPLIT_PERSON_REASON
from byzflow.learning.samples import EACH_ROW, Kind, Words
from byzflow.learning.splits import data_files
from byzflow.learning.trained_model import DESCRIPTION

log = logging.getLogger("byzflow")
LEGACY_KINDS: dict[str, Kind] = {"it holds ids": "number", FEW_REPEATS_REASON: "word"}
"""Columns that version 0.1 took as inputs, by the reason for which they are unused now."""
LEGACY_STEP = "all nodes set data.name to a function that returns byzflow.upgrade.tables.load_split(FILE, ...)"


def complete_metadata(config: Config, metadata: Mapping[str, str], settings: Mapping[str, Any]) -> Mapping[str, str]:
    """Return a checkpoint's metadata with today's keys. Up to 0.15, test files counted only beside "train" files."""
    completed = dict(metadata)
    if TEST_FILES not in metadata and is_folder(config):
        completed[TEST_FILES] = "false" if finds_unpaired_test_files(config) else "true"
    lacked_person = config.data.person is None or settings.get("data.person") == "None"
    if PERSON not in metadata and lacked_person and (person := _find_stored_person(config, metadata)):
        completed[PERSON] = person
    return completed


def _find_stored_person(config: Config, metadata: Mapping[str, str]) -> str | None:
    """Return the value of `data.person` for a run that began without it; None unless its data are a table."""
    description = Description.from_json(metadata[DESCRIPTION]) if DESCRIPTION in metadata else None
    if description is not None and description.array is not None:
        return None
    person = find_person(config, description)[0]
    if person is not None and description is not None and agrees_on_description(config):
        splits_people = any(column.reason == SPLIT_PERSON_REASON for column in description.columns)
        return person if splits_people else EACH_ROW
    return person


def apply_earlier_split(config: Config) -> Config:
    """Return the configuration with the split that it had up to 0.15."""
    data = config.data
    if data.test_files is None and finds_unpaired_test_files(config):
        config = replace_keys(config, "data", test_files=False)
    if data.split is None and holds_out_recognized_people(config):
        config = replace_keys(config, "data", split="rows")
    return config


def keep_exchange(resolved: Resolved, saved: SavedRun) -> Resolved:
    """Return a run that goes on with gradients, if they were its default and updates are today's."""
    config = resolved.config
    has_asked = config.federation.exchange or resolved.has_local_keys or config.training.weight_decay
    has_new_default = not has_asked and resolved.exchange == "updates"
    if has_new_default and saved.exchange == "gradients":
        return replace(resolved, config=replace_keys(config, "federation", exchange="gradients"))
    return resolved


def keep_reader(config: Config, saved: SavedRun) -> Config:
    """Return the configuration with the readers of 0.1 if its checkpoint has no metadata, as only they leave it."""
    if saved.metadata or not has_data_files(config):
        return config
    log.warning("the checkpoint was trained with the reader of byzflow 0.1: %s is read so again", config.data.name)
    return replace_keys(config, "data", reader="legacy")


def describe_legacy_data(config: Config) -> Description:
    """Return the description of a run whose checkpoint has none: this node's file gave the model its meaning."""
    data = config.data
    if data.description is not None:
        raise SpecError("data.description: the checkpoint was made without one: remove this key, or do not resume")
    if not is_data_path(data.name):
        raise SpecError(f"data.name: the checkpoint has no description, so it needs its file {data.name}")
    options = make_read_options(config)
    share: dict[str, Any] = {} if data.test_share is None else {"test_share": data.test_share}
    with prefix_errors("data.name"):
        samples = data_files.read_raw(Path(data.name), options)[0]
        kinds = [(name, LEGACY_KINDS[reason]) for name, reason in samples.unused.items() if reason in LEGACY_KINDS]
        for name, column in samples.columns.items():  # a column with a kind is used, whatever it holds
            kinds.append((name, "word" if isinstance(column, Words) else "number"))
        options = replace(options, kinds=(*options.kinds, *kinds), min_rows=1, splits_rows=True)
        split = data_files.load_file(
            data.name, seed=config.federation.seed, options=options, task="classification", **share
        )
    assert split.description is not None
    return split.description


def check_reading(config: Config, saved: SavedRun | None, count_parameters: Callable[[], int]) -> None:
    """Warn that a checkpoint without a description cannot prove how its file was read, or refuse one that differs."""
    if saved is None or saved.metadata:
        return
    if saved.length not in (None, length := count_parameters()):
        raise SpecError(
            f"federation.checkpoint: its model has {saved.length} numbers, and that of {config.data.name} now "
            f"{length}, so the file or its reading has changed: it resumes if {LEGACY_STEP}"
        )
    log.warning(
        "the checkpoint has no description of %s: if byzflow 0.1.0 misread cells such as 22,161 or images of 16 bits, "
        "the run continues with their correct values, unless %s",
        config.data.name,
        LEGACY_STEP,
    )
