"""The console for tables and live views. Only its own styles reach the terminal."""

import sys
from collections.abc import Iterator
from typing import Any

import rich.console
from rich.segment import Segment

from byzflow.common.text.terminal import CleanStream, escape_controls


class Console(rich.console.Console):
    """Rich's console, which escapes control characters in all text. It reads markup only with `markup=True`."""

    def __init__(self, *, stderr: bool = False, markup: bool = False, **options: Any) -> None:
        file = CleanStream(sys.stderr if stderr else sys.stdout).unfiltered
        super().__init__(file=file, stderr=stderr, markup=markup, emoji=False, **options)

    def render(self, *args: Any, **kwargs: Any) -> Iterator[Segment]:
        for text, style, control in super().render(*args, **kwargs):
            yield Segment(text if control else escape_controls(text), style, control)
