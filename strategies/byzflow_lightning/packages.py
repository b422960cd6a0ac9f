"""Installed packages of Lightning. `lightning` and `pytorch_lightning` each have their own classes."""

import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from byzflow import Operator

IMPORT_PATHS = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
INSTALLED_PACKAGES = [path for name, path in IMPORT_PATHS.items() if find_spec(name) is not None]
if not INSTALLED_PACKAGES:
    raise ModuleNotFoundError("neither lightning nor pytorch_lightning is installed: pip install lightning")

if TYPE_CHECKING:
    from lightning.pytorch import Callback as Callback
else:  # callbacks here must work with both packages
    Callback = type("Callback", tuple(import_module(path).Callback for path in INSTALLED_PACKAGES), {})

if "jsonargparse" in sys.modules:  # LightningCLI: a class_path may name an operator, which is a dataclass
    with suppress(AttributeError, TypeError, ValueError):  # older versions accept subclasses of dataclasses anyway
        import_module("jsonargparse").set_parsing_settings(subclasses_enabled=[Operator])
