"""The files that a run writes besides its checkpoints, and the copies that byzflow makes of them.

Their paths stand in a file of their own. Each start may have others, and may write them before it saves any round.
A folder that `byzflow rewind` or a removal has made also lists the folders that it came from.
"""

import json
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from byzflow.common.files.lookup import is_regular_file
from byzflow.common.files.output_files import check_kind, replace_file
from byzflow.errors import CheckpointError, SpecError

EVENTS_SUFFIX = ".byzflow"
"""It ends the names of byzflow's event files. The user's own may lie in the same folder of TensorBoard."""
EARLIER_COPY = r"-earlier(-\d+)?"
ANY_COPY = rf"{EARLIER_COPY}|-abandoned-\d+-to-\d+(-\d+)?|-round-\d+"
KINDS = "an audit", "the rounds of a run", "a trained model of byzflow"


def get_outputs_path(checkpoint: Path) -> Path:
    return checkpoint.with_name(f"{checkpoint.name}.outputs")


def read_outputs(checkpoint: Path) -> list[Path]:
    """Return the files and folders that the starts of this run have recorded. Raises CheckpointError."""
    file = get_outputs_path(checkpoint)
    try:
        return list(map(Path, json.loads(file.read_bytes())))
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError) as error:
        raise CheckpointError(f"{file} must list the run's other files: {error}; restore or delete it") from None


def record_outputs(checkpoint: Path, paths: Iterable[str | Path]) -> None:
    """Add these paths. Raises OSError or CheckpointError."""
    recorded = read_outputs(checkpoint)
    merged = list(dict.fromkeys([*recorded, *(Path(path).absolute() for path in paths)]))
    if merged != recorded:
        replace_file(get_outputs_path(checkpoint), json.dumps(list(map(str, merged))), is_private=True)


def find_versions(file: Path, copies: str = ANY_COPY) -> list[Path]:
    """Return the file, its copies, and the remains of interrupted writes."""
    files = []
    for path in file, Path(os.path.realpath(file)):  # a link's target holds the data
        name = f"{re.escape(path.stem)}({copies})*{re.escape(path.suffix)}"
        for entry in sorted(path.parent.glob("*")):
            if re.fullmatch(rf"{name}|\.{name}\.(new|saving)", entry.name):
                files += sorted(entry.rglob("*")) if entry.suffix == ".saving" else [entry]
    return [file for file in dict.fromkeys(files) if is_regular_file(file)]


def list_written_files(output: Path) -> list[Path]:
    """Return what byzflow has written for one recorded path. A file of the user may have a similar name."""
    if output.is_dir():
        return sorted(output.glob(f"events.out.tfevents.*{EVENTS_SUFFIX}"))
    files = [file for file in find_versions(output) if _is_own(file, *KINDS)]
    pages = find_versions(output.with_suffix(".html"))  # as `byzflow report` names them
    return files + [page for page in pages if _is_own(page, "a page of byzflow")]


def _is_own(file: Path, *kinds: str) -> bool:
    for kind in kinds:
        with suppress(SpecError):
            check_kind(file, kind)
            return True
    return file.suffix == ".new" or file.parent.suffix == ".saving"
