"""JSON as the commands print it."""

from typing import Any


def json_text(value: Any, indent: int = 0) -> str:
    """Return a value as JSON, on one line unless it is indented. NaN and Inf become null, which every parser reads."""
    import msgspec

    plain = msgspec.json.encode(value, enc_hook=str)
    return (msgspec.json.format(plain, indent=indent) if indent else plain).decode()
