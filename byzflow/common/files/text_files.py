"""Text files as editors, Windows and spreadsheets save them."""

from pathlib import Path

from byzflow.errors import SpecError

BLOCK_BYTES = 1 << 20


def read_file_bytes(path: str | Path, max_bytes: int) -> bytes:
    """Return the bytes of a file. Raises SpecError if it cannot be read, or has more than `max_bytes`."""
    blocks, size = [], 0
    try:
        check_file_size(path, Path(path).stat().st_size, max_bytes)
        with Path(path).open("rb") as file:
            while size <= max_bytes and (block := file.read(BLOCK_BYTES)):  # one read would reserve `max_bytes`
                blocks.append(block)
                size += len(block)
    except OSError as error:
        raise SpecError(f"{path} cannot be read: {error.strerror}") from None
    check_file_size(path, size, max_bytes)  # a pipe tells no size beforehand
    return b"".join(blocks)


def check_file_size(path: str | Path, size: int, max_bytes: int) -> None:
    if size > max_bytes:
        raise SpecError(f"{path} has more than {max_bytes} bytes, which is the limit for this kind of file")


def read_file_text(path: str | Path, max_bytes: int) -> str:
    r"""Return the text of a file in UTF-8, without a byte order mark, and with \n at the end of lines.

    Raises SpecError as `read_file_bytes`, and for another encoding.
    """
    try:
        decoded = read_file_bytes(path, max_bytes).decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise SpecError(f"{path}, line {line}: is not UTF-8: save the file with this encoding") from None
    if "\0" in decoded:
        raise SpecError(f"{path} is not UTF-8 text: save the file with this encoding")
    return decoded.replace("\r\n", "\n").replace("\r", "\n")
