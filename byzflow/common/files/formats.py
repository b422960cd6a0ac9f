"""The number of each format in which byzflow stores something, and the check of the numbers in files.

README.md in this folder describes each format, and CONTRIBUTING.md has the rule for the next number.
"""

from contextlib import suppress

import msgspec

from byzflow.errors import NewerFormat

CHECKPOINT = 4
"""The format of checkpoints of federations, and of states of aggregators."""
AUDIT = 3
LEDGER = 3
ROUNDS = 3
"""Reports of rounds as JSON lines."""
SWEEP = 2
LIGHTNING = 2
"""The state of ranks and workers in a checkpoint of Lightning."""
FAULTS = 1
"""Faults of ranks as JSON lines."""
MODEL = 1
"""The file of a trained model."""
DESCRIPTION = 1
"""The description of the data. Its JSON has no number in format 1, so that stored digests stay valid."""


def check_version(source: object, version: int, max_version: int) -> None:
    """Raise NewerFormat if a file, or a line of one, has a newer format than this version of byzflow reads."""
    if version > max_version:
        limit = f"this byzflow reads formats up to {max_version}"
        raise NewerFormat(f"{source} has format {version}, and {limit}: upgrade byzflow")


class _Numbered(msgspec.Struct):
    format: int = 0  # the first formats have no number


def check_line_version(source: object, line: bytes | str, max_version: int) -> None:
    """Raise NewerFormat for a line of JSON with a newer format. Accept lines without a number, and other text."""
    with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        check_version(source, msgspec.json.decode(line, type=_Numbered).format, max_version)
