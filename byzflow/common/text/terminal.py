"""The standard streams of the commands: text from files and peers cannot control the terminal."""

import re
import shlex
import sys
from typing import Any

CONTROLS = re.compile(r"[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]|\r(?!\n)")
STYLES = re.compile(r"\x1b\[[0-9;?]*[a-zA-Z]")  # colours and moves of the cursor, as in the logs of Ray and Flower


def escape_controls(text: str) -> str:
    r"""Return the text with control characters as `\u001b`, which has the same meaning in JSON and TOML."""
    return CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def quote_argument(text: str) -> str:
    """Return an argument of a printed command. cmd.exe keeps single quotes, so they are only a last resort."""
    if shlex.quote(text) == text:
        return text
    is_expanded_in_double_quotes = re.search(r'[$`"!]|\\\\|\\$', text) is not None
    if is_expanded_in_double_quotes and sys.platform != "win32":
        return shlex.quote(text)
    return f'"{text}"'


class CleanStream:
    """A text stream that drops colours and escapes other control characters. `unfiltered` is the stream behind it."""

    def __init__(self, stream: Any) -> None:
        self.unfiltered = getattr(stream, "unfiltered", stream)

    def write(self, text: str) -> int:
        start = "\r" if text.startswith("\r") else ""  # a progress bar draws its line again
        self.unfiltered.write(start + escape_controls(STYLES.sub("", text.removeprefix(start))))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unfiltered, name)
