"""Writes the record of this version: `python -m tests.released.record`, or `make release-record`.

A new kind of stored file gets its input, its command in `make.py` and its check in `open_all.py` in `template/`.
A new behaviour or default gets a program in `template/meanings/`.
"""

import base64
import gzip
import json
import os
import shutil
import subprocess
import sys
import tempfile
from enum import EnumType
from pathlib import Path
from typing import get_origin

import byzflow
from tests.released.archives import DIGESTS, MEANINGS, PAGES, list_digests, pack_record, write_archive
from tests.released.releases import FOLDER, LATEST_RELEASE, PACKED, ROOT, import_program

TEMPLATE = Path(__file__).with_name("template")
PICKLES = "held_objects.json.gz"
STEP_TIMEOUT_S = 3600  # only for hangs, since a timeout discards the whole draft
WRITE_PICKLES = """
import functools, pathlib, runpy, sys
import byzflow_flower
from byzflow_lightning import RobustReducer

RobustReducer.sound = property(lambda reducer: reducer.has_usable_gradient)
byzflow_flower.Robust = functools.partial(byzflow_flower.Robust, strategy_metrics="median")
del sys.argv[0]
sys.path[0] = str(pathlib.Path(sys.argv[0]).parent)
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs `held_objects.py`, which never changes, and would leave out objects for want of that name and option."""


def find_local_paths(record: Path) -> list[str]:
    """Return the files of a record, and the names of its pickles, that hold a path of this machine."""
    files = (file for file in record.rglob("*") if file.is_file())
    contents = {file.relative_to(record).as_posix(): file.read_bytes() for file in files}
    pickles = json.loads(gzip.decompress(contents.pop(PICKLES)))
    contents |= {f"{PICKLES}: {name}": base64.b64decode(entry[0]) for name, entry in pickles.items()}
    folders = [os.fsencode(folder) + b"/" for folder in (record, ROOT, sys.prefix)]
    return sorted(name for name, content in contents.items() if any(folder in content for folder in folders))


def remove_python_parameters(listing: Path) -> None:
    """Remove the parameters of type aliases and enums from an interface: they differ between versions of Python."""
    interface = import_program(FOLDER / "interface.py")
    text = listing.read_text(encoding="utf-8")
    prefixes = []
    for name in json.loads(text)["names"]:
        value = interface.thing(name)
        if get_origin(value) is not None:
            prefixes.append(f'"{name}(*')
        elif isinstance(value, EnumType):
            prefixes.append(f'"{name}(')  # the call too, or its required parameter would count as new
    lines = [line for line in text.splitlines(keepends=True) if not line.startswith(tuple(prefixes))]
    listing.write_text("".join(lines), encoding="utf-8")


def write_record(record: Path, python: str = sys.executable) -> None:
    """Write interface, pages, figures and a stored file of each kind into a new folder. A failure leaves no folder."""
    if record.exists():
        raise SystemExit(f"{record} exists, and a release's record never changes: raise the version first")
    tracked = ["git", "ls-files", "README.md", "docs/*.md", "examples"]
    names = subprocess.run(tracked, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout
    with tempfile.TemporaryDirectory() as folder:
        draft = Path(shutil.copytree(TEMPLATE, Path(folder, "record"), ignore=shutil.ignore_patterns("__pycache__")))
        interface = [str(FOLDER / "interface.py"), "write", "interface.json", str(ROOT)]
        pickles = ["-c", WRITE_PICKLES, str(FOLDER / "held_objects.py"), "."]
        for command in (["make.py"], ["open_all.py", "--write"], ["-m", MEANINGS, "--write"], interface, pickles):
            subprocess.run([python, "-B", *command], cwd=draft, check=True, timeout=STEP_TIMEOUT_S)
        remove_python_parameters(draft / "interface.json")
        if local := find_local_paths(draft):
            raise SystemExit(f"a path of this machine is in {', '.join(local)}: store relative paths in the template")
        write_archive(ROOT, names.splitlines(), draft / PAGES)
        (draft / DIGESTS).write_text(list_digests(draft))
        shutil.move(draft, record)
    # This adds to classes.json, beside the record.
    subprocess.run([python, "-B", FOLDER / "classes.py", record], check=True, timeout=STEP_TIMEOUT_S)
    pack_record(record)


if __name__ == "__main__":
    write_record(PACKED / byzflow.__version__)
    pack_record(PACKED / LATEST_RELEASE, is_newest=False)
    print(
        f"Wrote {(PACKED / byzflow.__version__).relative_to(ROOT)}. Run `make test-released`, and commit the records."
    )
