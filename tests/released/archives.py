"""Packs the stored files of a record into one archive, and unpacks all records for the tests."""

import gzip
import hashlib
import shutil
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

STORED, PAGES, DIGESTS, MEANINGS = "stored.tar.gz", "pages.tar.gz", "SHA256SUMS", "meanings"
EDITABLE = ("README.md", "expected.json", "known_breaks.txt", DIGESTS)


def list_files(folder: Path) -> list[str]:
    files = (file for file in folder.rglob("*") if file.is_file() and "__pycache__" not in file.parts)
    return sorted(file.relative_to(folder).as_posix() for file in files)


def list_digests(record: Path, skipped: Iterable[str] = EDITABLE) -> str:
    """Return the lines of `sha256sum` for all files of an unpacked record that must never change."""
    names = sorted({*list_files(record)} - {*skipped})
    return "".join(f"{hashlib.sha256((record / name).read_bytes()).hexdigest()}  {name}\n" for name in names)


def is_stored_file(name: str, is_newest: bool = True) -> bool:
    """Return whether a file belongs in the archive. The newest record keeps its programs and figures as text."""
    if not is_newest:
        return name not in ("README.md", DIGESTS, STORED)
    path = PurePosixPath(name)
    if name in (*EDITABLE, STORED, PAGES, "interface.json"):
        return False
    return path.suffix not in (".py", ".md") and path.parent.as_posix() != MEANINGS


def write_archive(folder: Path, names: Iterable[str], target: Path) -> None:
    """Pack these files of a folder. Equal files give an equal archive."""
    with (
        gzip.GzipFile(target, "wb", mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as archive,
    ):
        for name in sorted(names):
            entry = tarfile.TarInfo(name)
            entry.size = (folder / name).stat().st_size
            with (folder / name).open("rb") as file:
                archive.addfile(entry, file)


def extract_archive(archive: Path, folder: Path) -> None:
    with tarfile.open(archive) as file:
        file.extractall(folder)


def unpack_record(record: Path) -> None:
    """Replace a record's archive, if it has one, by its files."""
    if (record / STORED).exists():
        extract_archive(record / STORED, record)
        (record / STORED).unlink()


def pack_record(record: Path, is_newest: bool = True) -> None:
    """Move a record's stored files into its archive, which keeps those that it has."""
    unpack_record(record)
    names = [name for name in list_files(record) if is_stored_file(name, is_newest)]
    write_archive(record, names, record / STORED)
    for name in names:
        (record / name).unlink()
    for path in sorted(record.rglob("*"), reverse=True):
        if path.is_dir() and not any(path.iterdir()):
            path.rmdir()


def make_unpacked_copy(records: Path, cache: Path) -> Path:
    """Return a folder in `cache` with all records unpacked. Processes share it until a file of the records changes."""
    folder = cache / hashlib.sha256(list_digests(records, skipped=()).encode()).hexdigest()[:12]
    if folder.exists():
        return folder
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        draft = shutil.copytree(records, Path(scratch, "records"), ignore=shutil.ignore_patterns("__pycache__"))
        for archive in sorted(draft.glob(f"*/{STORED}")):
            unpack_record(archive.parent)
        try:
            draft.rename(folder)
        except OSError:
            if not folder.exists():  # otherwise, another process has made it meanwhile
                raise
    return folder
