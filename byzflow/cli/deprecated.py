"""Commands and options of earlier releases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from byzflow.common.deprecation import import_adapter
from byzflow.errors import SpecError


def find_old_node_command(args: Sequence[str]) -> Any:
    """Return the command with the options of ByzPy's script if `args` has them, as `byzflow node` took them."""
    has_old_option = any(arg.partition("=")[0] == "--config" for arg in args)
    return import_adapter("byzflow node --config") if has_old_option else None


def refuse_removed_command(args: Sequence[str]) -> None:
    """Raise SpecError, with the new command, if `args` calls one that is gone."""
    match args:
        case ["study", *_]:
            raise SpecError("`byzflow study` was removed in byzflow 0.1.0: use `byzflow sweep study`")
        case ["run", *_] if "--sweep" in {arg.partition("=")[0] for arg in args}:
            advice = "write the values into [sweep.each] of the file, and use `byzflow sweep FILE`"
            raise SpecError(f"--sweep was removed in byzflow 0.1.0: {advice}")
