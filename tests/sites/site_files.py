"""Write the CSV files of sites, run commands on them, and search the output for private cells."""

import random
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import config
from tests.sites.site_runs import SITES_FOLDER

PRIVATE_MARKERS = re.compile(rb"zqzq|(?<![\w.])(7654|8642\d)(?!\w)")  # no chance part of weights or digests
PERSON = "data.person=patient_id"
SITES_FILE = SITES_FOLDER / "sites.toml"


def write_site_csv(path: Path, rows: int, **columns: Callable[[int], Any]) -> Path:
    rng = random.Random(path.name)
    cells = {
        "age": lambda row: round(rng.gauss(55, 12), 1),
        "ward": lambda row: ("east", "west")[row // 2 % 2],
        "outcome": lambda row: ("no", "yes")[row % 2],
    } | columns
    lines = [",".join(cells), *(",".join(str(cell(row)) for cell in cells.values()) for row in range(rows))]
    path.parent.mkdir(exist_ok=True)
    path.write_text("\n".join(lines) + "\n")
    return path


def find_private_markers(*texts: bytes | str) -> list[bytes]:
    data = b"\n".join(text.encode() if isinstance(text, str) else text for text in texts).lower()
    return sorted({match[0] for match in PRIVATE_MARKERS.finditer(data)})


def read_files(folder: Path) -> list[bytes]:
    return [file.read_bytes() for file in folder.rglob("*") if file.is_file()]


def load_site_config(file: Path, *overrides: str) -> config.Config:
    return config.load(SITES_FILE, [f"data.name={file}", *overrides])


def invoke_with_site_config(command: str, *words: Any, settings: Sequence[str] = ()) -> Any:
    options = [word for setting in settings for word in ("--set", setting)]
    return CliRunner().invoke(group, [command, str(SITES_FILE), *map(str, words), *options])
