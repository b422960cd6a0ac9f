"""Writes the record of this version: `python -m tests.released.record`, or `make release-record`.

A new kind of stored file gets its input, its command in `make.py` and its check in `open_all.py` in `template/`.
A new behaviour or default gets a program in `template/meanings/`.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path

import byzflow
from tests.released.releases import DIGESTS, FOLDER, MEANINGS, PAGES, ROOT

TEMPLATE = Path(__file__).with_name("template")
PICKLES = "held_objects.json.gz"
EDITABLE = ("README.md", "expected.json", "known_breaks.txt", DIGESTS)


def write_pages(checkout: Path, names: Iterable[str], record: Path) -> None:
    """Pack these files of a checkout. Equal files give an equal archive."""
    with (
        gzip.GzipFile(record / PAGES, "wb", mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as archive,
    ):
        for name in sorted(names):
            entry = tarfile.TarInfo(name)
            entry.size = (checkout / name).stat().st_size
            with (checkout / name).open("rb") as file:
                archive.addfile(entry, file)


def list_digests(record: Path) -> str:
    """Return the lines of `sha256sum` for all files of a record that must never change."""
    files = (file for file in record.rglob("*") if file.is_file() and "__pycache__" not in file.parts)
    names = sorted({file.relative_to(record).as_posix() for file in files} - {*EDITABLE})
    return "".join(f"{hashlib.sha256((record / name).read_bytes()).hexdigest()}  {name}\n" for name in names)


def find_local_paths(record: Path) -> list[str]:
    """Return the files of a record, and the names of its pickles, that hold a path of this machine."""
    files = (file for file in record.rglob("*") if file.is_file())
    contents = {file.relative_to(record).as_posix(): file.read_bytes() for file in files}
    pickles = json.loads(gzip.decompress(contents.pop(PICKLES)))
    contents |= {f"{PICKLES}: {name}": base64.b64decode(entry[0]) for name, entry in pickles.items()}
    folders = [os.fsencode(folder) + b"/" for folder in (record, ROOT, sys.prefix)]
    return sorted(name for name, content in contents.items() if any(folder in content for folder in folders))


def write_record(record: Path, python: str = sys.executable) -> None:
    """Write interface, pages, figures and a stored file of each kind into a new folder. A failure leaves no folder."""
    if record.exists():
        raise SystemExit(f"{record} exists, and a release's record never changes: raise the version first")
    tracked = ["git", "ls-files", "README.md", "docs/*.md", "examples"]
    names = subprocess.run(tracked, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout
    with tempfile.TemporaryDirectory() as folder:
        draft = Path(shutil.copytree(TEMPLATE, Path(folder, "record"), ignore=shutil.ignore_patterns("__pycache__")))
        interface = [str(FOLDER / "interface.py"), "write", "interface.json", str(ROOT)]
        pickles = [str(FOLDER / "held_objects.py"), "."]
        for command in (["make.py"], ["open_all.py", "--write"], ["-m", MEANINGS, "--write"], interface, pickles):
            subprocess.run([python, "-B", *command], cwd=draft, check=True, timeout=900)
        if local := find_local_paths(draft):
            raise SystemExit(f"a path of this machine is in {', '.join(local)}: store relative paths in the template")
        write_pages(ROOT, names.splitlines(), draft)
        (draft / DIGESTS).write_text(list_digests(draft))
        shutil.move(draft, record)
    subprocess.run([python, "-B", FOLDER / "classes.py", record], check=True, timeout=900)  # a file beside the record


if __name__ == "__main__":
    write_record(FOLDER / byzflow.__version__)
    print(f"Wrote {(FOLDER / byzflow.__version__).relative_to(ROOT)}. Run `make test-released`, and commit the folder.")
