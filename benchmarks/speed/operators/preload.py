"""Everything that the processes need, imported once before they are forked. What is missing is told when called."""

import gc
import importlib
from contextlib import suppress

import benchmarks.speed.operators.memory
import benchmarks.speed.operators.timing
import byzflow
from tests.operators import peers

FLOWER = ("flwr.app", "flwr.server.strategy.aggregate", "flwr.serverapp.strategy", "byzflow_flower")
PEERS = (
    "byzfl.aggregators",
    *(f"byzpy.aggregators.{name}" for name in ("coordinate_wise", "geometric_wise", "norm_wise")),
    *("byzpy.pre_aggregators", "byzpy.attacks"),
)

for name in FLOWER:
    with suppress(ImportError):
        importlib.import_module(name)
if not peers.describe_missing_libraries():
    for name in PEERS:
        with suppress(ImportError):
            peers.import_other_library(name)
byzflow.installed().of_kind(None)  # imports the operators
benchmarks.speed.operators.timing.make_cache_clearer()
gc.freeze()  # a collection in a forked process would copy the pages of all these modules
