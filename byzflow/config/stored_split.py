"""Record how a run splits its files into training and test data, so that no stored run gets another split.

The settings alone do not show that: the names of files decide too.
"""

from collections.abc import Mapping
from pathlib import Path

from byzflow.config.config import Config, is_data_path, replace_keys
from byzflow.config.data import has_data_files, may_have_people
from byzflow.errors import SpecError
from byzflow.learning.description.schema import Description, fold_name
from byzflow.learning.partitions import OWN
from byzflow.learning.readers.columns import PERSON_REASON
from byzflow.learning.readers.dispatch import has_unpaired_test_files

# Keys in the metadata of a checkpoint.
SPLIT = "split"
PERSON = "person"
TEST_FILES = "test_files"


def agrees_on_description(config: Config) -> bool:
    return config.data.partition == OWN and config.data.description is None


def make_split_metadata(
    config: Config, description: Description | None, stored: Mapping[str, str] | None
) -> dict[str, str]:
    """Return the entries of a checkpoint that show its split. A resumed run keeps the `stored` ones."""
    if stored:
        return {key: stored[key] for key in (SPLIT, PERSON, TEST_FILES) if key in stored}
    metadata = {} if config.data.person is None else {PERSON: str(config.data.person)}
    if config.data.split != "rows" and may_have_people(config, description):
        metadata[SPLIT] = "person"
    if is_folder(config):
        metadata[TEST_FILES] = "false" if config.data.test_files is False else "true"
    return metadata


def keep_split(config: Config, stored: Mapping[str, str] | None, description: Description | None) -> Config:
    """Return the configuration with the split with which its run began. `stored` is the checkpoint's metadata."""
    if not has_data_files(config):
        return config
    if stored is not None and is_folder(config):
        config = _keep_test_files(config, stored)
    if stored is not None and PERSON in stored:
        config = _keep_person(config, stored[PERSON])
    data = config.data
    if agrees_on_description(config):  # workers have no checkpoint, but the server sends them its description
        splits_rows = description is not None and data.split is None and _shows_split_of_rows(config, description)
    elif stored is None:
        splits_rows = False
    else:
        split = stored.get(SPLIT, "rows")
        if data.split not in (None, split):
            raise SpecError(
                f"data.split: the checkpoint has {split}, got {data.split}: remove this key, or do not resume"
            )
        splits_rows = split == "rows"
    return replace_keys(config, "data", split="rows") if splits_rows else config


def _shows_split_of_rows(config: Config, description: Description) -> bool:
    reasons = {fold_name(column.name): column.reason for column in description.columns}
    return reasons.get(fold_name(str(config.data.person))) == PERSON_REASON


def _keep_person(config: Config, person: str) -> Config:
    given = config.data.person
    if given is not None and fold_name(str(given)) != fold_name(person):
        raise SpecError(f'data.person: the checkpoint has "{person}", got "{given}": remove this key, or do not resume')
    return replace_keys(config, "data", person=person) if given is None else config


def _keep_test_files(config: Config, stored: Mapping[str, str]) -> Config:
    had_test_files = stored[TEST_FILES] == "true"
    if config.data.test_files not in (None, had_test_files):
        raise SpecError(
            f"data.test_files: the checkpoint has {str(had_test_files).lower()}: remove this key, or do not resume"
        )
    return config if had_test_files else replace_keys(config, "data", test_files=False)


def is_folder(config: Config) -> bool:
    return config.data.reader is None and is_data_path(config.data.name) and Path(config.data.name).is_dir()


def finds_unpaired_test_files(config: Config) -> bool:
    return is_folder(config) and has_unpaired_test_files(Path(config.data.name), str(config.data.label or ""))
