"""The devices that the files of other libraries name."""

from typing import Any

from byzflow.errors import SpecError, suggest_names

KINDS = ("cpu", "cuda", "gpu", "auto", "mps", "xpu", "hip", "rocm", "hpu", "npu", "tpu", "xla")


def translate_device(device: Any, index: Any = None) -> str | None:
    """Return `training.device` for a name such as "cuda" or "cuda:1"; None for the CPU. Raises SpecError for others.

    A GPU becomes "auto", because such files also run on machines without one.
    """
    kind, _, number = str(device or "cpu").strip().lower().partition(":")
    if kind not in KINDS and not kind.isdecimal():  # torch also accepts the index of a GPU alone
        raise SpecError(f"device: there is no {device!r:.60}; {suggest_names(kind, KINDS)}")
    if number and not number.isdecimal():
        raise SpecError(f"device: the index must be one integer, got {device!r:.60}: write {kind} or {kind}:0")
    if kind == "cpu":
        return None
    number = number or str(index)
    return f"auto:{number}" if number.isdecimal() else "auto"
