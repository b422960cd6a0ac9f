"""The audit file of a `RobustServer` that goes on from a state. It is the memory of that run's verdict."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from logging import getLogger
from pathlib import Path
from typing import Any

from byzflow.common.json_text import json_text
from byzflow.common.output_files import cut_file
from byzflow.errors import ByzflowError
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.rounds import Round

log = getLogger("byzflow")
FILE_SIZE = "audit_bytes"
"""The key in a state for the size that the file had after its last round."""


def measure_file(path: Path | None) -> int | None:
    return path.stat().st_size if path is not None and path.is_file() else None


def read_saved_rounds(path: Path, size: int, done: int) -> list[Round]:
    """Return the `done` rounds of a state, from the start of the file; [] if it lacks them."""
    file = RunFile(path)
    try:
        file.read_new(size)
    except ByzflowError:  # another file has this name by now
        return []
    return file.rounds if file.rounds and file.rounds[-1].number == done else []


def drop_equal_round(path: Path, line: Mapping[str, Any]) -> None:
    """Remove the last line if only its times differ from this one: its run was killed before it saved any state."""
    text, times = json_text(line), {"seconds": 0, "time": ""}
    with suppress(OSError, ValueError, TypeError, LookupError):
        size = path.stat().st_size
        with path.open("rb") as file:
            file.seek(max(0, size - 2 * len(text.encode())))
            last = file.readlines()[-1]
        if json.loads(last) | times == json.loads(text) | times:
            cut_file(path, size - len(last), has_results=False)


def drop_repeated_rounds(path: Path, size: int, done: int) -> None:
    """Remove the rounds after that state, unless another run follows. More than one stay in a copy of the file."""
    try:
        with path.open("rb") as file:
            file.seek(size)
            rounds = [json.loads(line)["round"] for line in file]
        if rounds and rounds == list(range(done, done + len(rounds))):
            cut_file(path, size, has_results=len(rounds) > 1)
    except (ValueError, TypeError, LookupError):  # another file has this name by now
        return
    except OSError as error:
        log.warning("the audit may repeat a round: %s", error)
