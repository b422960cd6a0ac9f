"""The parts of the engine that a plugin may use, if the one method of its operator kind is not enough.

`compute_inner_products`, `reduce_columns` and `materialize_rows` read the rows. `PerRow` marks a state with one entry
for each client. `fork_global_rngs` keeps a user's function from changing the random state.
`find_principal_component` returns the direction of most variance, and `filter_by_variance` takes weight from the rows
that are far out in it. `run_weiszfeld` finds a geometric median, from `compute_weiszfeld_start`. A `ScreenedMixing`
gets `ArrayPasses`, and returns a `ClippedSum`. `get_sum_order` is lower while an older ledger is checked. The others
let an attack evaluate an aggregator on many candidates, from one Gram matrix.
"""

from byzflow.aggregation.arrays.coordinate_sample import choose_sample
from byzflow.aggregation.bias_test import BiasTest
from byzflow.aggregation.sender_history import SenderHistory
from byzflow.common.global_rngs import fork_global_rngs
from byzflow.engine.array_passes import ArrayNorms, ArrayPasses, ClippedSum
from byzflow.engine.declared_state import get_declared_state
from byzflow.engine.extras import PerRow, check_stage_extras, select_extras
from byzflow.engine.passes.interface import compute_inner_products, materialize_rows, reduce_columns
from byzflow.engine.passes.with_c.kernels import get_sum_order
from byzflow.engine.run.execute import collect_extra_vectors
from byzflow.engine.screening import Neighbourhood, ScreenedMixing
from byzflow.engine.spectrum import filter_by_variance, find_principal_component
from byzflow.engine.walk import RowsChainMixer, compute_stage_weights
from byzflow.engine.weiszfeld import compute_weiszfeld_start, run_weiszfeld
from byzflow.registry.spec import parse_aggregator

__all__ = [
    "ArrayNorms",
    "ArrayPasses",
    "BiasTest",
    "ClippedSum",
    "Neighbourhood",
    "PerRow",
    "RowsChainMixer",
    "ScreenedMixing",
    "SenderHistory",
    "check_stage_extras",
    "choose_sample",
    "collect_extra_vectors",
    "compute_inner_products",
    "compute_stage_weights",
    "compute_weiszfeld_start",
    "filter_by_variance",
    "find_principal_component",
    "fork_global_rngs",
    "get_declared_state",
    "get_sum_order",
    "materialize_rows",
    "parse_aggregator",
    "reduce_columns",
    "run_weiszfeld",
    "select_extras",
]
