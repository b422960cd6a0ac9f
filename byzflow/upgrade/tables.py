"""The file readers of byzflow 0.1, which `data.reader = "legacy"` selected up to 0.15.

`load_split` returns the inputs of a model that was trained with them. They misread some files. Never correct them: a
stored model fits only the inputs that it was trained on.
"""

from byzflow.learning.upgrade.data_files import load_split

__all__ = ["load_split"]
