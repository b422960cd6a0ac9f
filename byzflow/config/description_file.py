"""The description of the data as a TOML file that people read and change."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from byzflow.common.files import formats
from byzflow.config.typed_file import convert_to_struct, read_config_file
from byzflow.learning.description.schema import Description
from byzflow.learning.splits.data_files import prefix_errors_with_path

COLUMNS_COMMENT = """\
# The kind of a column decides which of its other keys count:
#   kind = "number"   one input: (value - centre) / scale; a missing value counts as the centre
#   kind = "word"     categorical: one-hot over the values in `words`; also for numeric codes
#   kind = "unused"   the column is ignored
# Add missing = ["-9", "unknown"] for cells that mean "no value". Then let `byzflow describe --update`
# find centre and scale again.
"""


def load_description(path: str | Path, *, complete: bool = True) -> Description:
    """Return the description in a file. Raises SpecError if it is malformed, and DataError unless it is `complete`."""
    data = read_config_file(path)
    if isinstance(version := data.get("format"), int):
        formats.check_version(path, version, formats.DESCRIPTION)
    parts = [data.get("label"), *(data["columns"] if isinstance(data.get("columns"), list) else ())]
    for part in (part for part in parts if isinstance(part, dict)):
        for key in part.keys() & {"words", "classes", "missing"}:  # people write codes without quotes
            if isinstance(part[key], list):
                part[key] = [str(word) if isinstance(word, int | float) else word for word in part[key]]
    description = convert_to_struct(data, Description, path)
    if complete:
        with prefix_errors_with_path(Path(path)):
            description.check()
    return description


def format_description(description: Description) -> str:
    data = msgspec.to_builtins(description)
    lines = ["# Data schema. Copy it to all nodes, and set data.description to its path."]
    lines += [f"format = {formats.DESCRIPTION}", ""]
    lines += _format_table("[label]", data["label"])
    if description.array is not None:
        lines += ["# Images have the shape [colours, height, width]. The values low to high become 0 to 1."]
        lines += _format_table("[array]", data["array"])
    else:
        lines.append(COLUMNS_COMMENT)
    for column in data.get("columns", ()):
        lines += _format_table("[[columns]]", column)
    return "\n".join(lines)


def _format_table(title: str, table: dict[str, Any]) -> Iterator[str]:
    yield title
    for key, value in table.items():  # these values of JSON are valid in TOML, except for the character DEL
        yield f"{key} = {json.dumps(value, ensure_ascii=False)}".replace("\x7f", "\\u007f")
    yield ""
