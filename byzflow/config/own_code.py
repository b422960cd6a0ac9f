"""The user's own functions and classes, which a file names as `module:attr`."""

from importlib import import_module
from typing import Any

from byzflow.errors import SpecError, format_error


def import_attribute(reference: str) -> Any:
    """Return the function or class of `module:attr`."""
    module, _, attribute = reference.partition(":")
    try:
        return getattr(import_module(module), attribute)
    except Exception as error:
        hint = "; modules are looked for in the working folder, too" if isinstance(error, ModuleNotFoundError) else ""
        raise SpecError(f"cannot import {reference} as module:function: {format_error(error)}{hint}") from error
