"""Runs the programs of the records. Today's programs open their stored files, and the latest record has the others."""

import json
import logging
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

from byzflow.errors import ByzflowError
from tests.released.archives import MEANINGS
from tests.released.record import TEMPLATE
from tests.released.releases import FOLDER

OPENERS = [TEMPLATE / MEANINGS, Path(__file__).with_name("openers")]  # the second has groups of a single old record


def has_stored_files(release: str, group: str) -> bool:
    return (FOLDER / release / MEANINGS / group).is_dir()


def import_meanings(release: str, group: str) -> ModuleType:
    """Import the package with a group's programs, and return its tools. Pickles hold the name of the package."""
    folders = OPENERS if has_stored_files(release, group) else [FOLDER / release / MEANINGS]
    locations = [str(folder) for folder in folders]
    spec = spec_from_file_location(MEANINGS, folders[0] / "__init__.py", submodule_search_locations=locations)
    sys.modules[MEANINGS] = module_from_spec(spec)
    return import_module(f"{MEANINGS}.tools")


def compute_figures(release: str, group: str, name: str) -> Any:
    record = [FOLDER / release / MEANINGS] if has_stored_files(release, group) else []
    try:
        return import_module(f"{MEANINGS}.tools").run_program(import_module(f"{MEANINGS}.{group}"), name, *record)
    except (ByzflowError, RuntimeError) as error:  # the second is that of a failed command or process
        return f"raises {type(error).__name__}: {str(error)[:34]}"


def print_figures(release: str, group: str, *names: str) -> None:
    logging.disable(logging.WARNING)
    tools = import_meanings(release, group)
    import_module(f"{MEANINGS}.{group}")
    (figures,) = tools.run_in_forks(lambda _: {name: compute_figures(release, group, name) for name in names}, 1)
    print(json.dumps(figures))


if __name__ == "__main__":
    print_figures(*sys.argv[1:])
