"""Text files as editors, Windows and spreadsheets save them."""

from __future__ import annotations

import codecs
from pathlib import Path

from byzflow.errors import SpecError

MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
"""The bytes with which some programs begin a file, and its encoding."""
BLOCK_BYTES = 1 << 20


def data(path: str | Path, most: int) -> bytes:
    """Return the bytes of a file. Raises SpecError if it cannot be read, or has more than `most` bytes."""
    blocks, size = [], 0
    try:
        with Path(path).open("rb") as file:
            while size <= most and (block := file.read(BLOCK_BYTES)):  # `read(most)` would reserve so many bytes
                blocks.append(block)
                size += len(block)
    except OSError as error:
        raise SpecError(f"{path} cannot be read: {error.strerror}") from None
    if size > most:
        raise SpecError(f"{path} has more than {most} bytes, which is the limit for this kind of file")
    return b"".join(blocks)


def text(path: str | Path, most: int) -> str:
    r"""Return the text of a file in UTF-8 or UTF-16, without a byte order mark, and with \n at the end of lines.

    Raises SpecError as `data`, and for another encoding.
    """
    found = data(path, most)
    mark = next((mark for mark in MARKS if found.startswith(mark)), b"")
    try:
        read = found[len(mark) :].decode(MARKS.get(mark, "utf-8"))
    except UnicodeDecodeError as error:
        line = found.count(b"\n", 0, error.start) + 1
        raise SpecError(f"{path}, line {line}: is not UTF-8: save the file with this encoding") from None
    if "\0" in read:
        raise SpecError(f"{path} is no text in UTF-8: save the file with this encoding")
    return read.replace("\r\n", "\n").replace("\r", "\n")
