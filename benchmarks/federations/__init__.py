"""Writes the results of `byzflow benchmark` into the manual: `python -m benchmarks.federations [RULE ...] --write`.

The benchmark itself is `byzflow.benchmark`.

flower      one run again, through `Robust` and ordinary Flower clients
"""

import sys
from importlib import import_module

for _name in ("models", "results", "sites", "tables", "tasks", "training"):  # scripts import them from here, too
    sys.modules[f"{__name__}.{_name}"] = import_module(f"byzflow.benchmark.{_name}")
