"""The yardstick of the Gram pass: its multiply-adds at the peak rate of this processor, in double precision."""

import ctypes
import subprocess
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path


def products(n: int, d: int) -> int:
    """Return the multiply-adds of a Gram: one triangle of the n rows and the origin."""
    return (n + 1) * (n + 2) // 2 * d


@cache
def multiply_adds() -> Callable[[int], float] | None:
    """Return a function that does so many multiply-adds; None without a C compiler."""
    flags = ("-O3", "-march=native", "-ffp-contract=fast", "-shared", "-fPIC")
    with tempfile.TemporaryDirectory() as folder:
        library = f"{folder}/peak.so"
        try:
            subprocess.run(["cc", *flags, Path(__file__).with_suffix(".c"), "-o", library], check=True)
            function = ctypes.CDLL(library).multiply_adds
        except OSError, subprocess.CalledProcessError:
            return None
    function.argtypes, function.restype = (ctypes.c_int64, ctypes.c_double), ctypes.c_double
    return lambda count: float(function(count, 0.5))
