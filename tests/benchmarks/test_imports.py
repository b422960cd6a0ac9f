"""Most benchmarks run rarely, so a name that one of them imports could vanish unnoticed."""

import pkgutil
from importlib import import_module

import benchmarks

PRELOAD = "benchmarks.speed.operators.preload"  # its import freezes the garbage collector of the process


def test_each_benchmark_can_be_imported():
    names = {module.name for module in pkgutil.walk_packages(benchmarks.__path__, "benchmarks.")}
    assert PRELOAD in names
    for name in sorted(names - {PRELOAD}):
        import_module(name)
