"""The parts of the engine that a plugin may use, if the one method of its operator kind is not enough.

`gram_pass`, `column_pass` and `combine_pass` read the rows. `PerRow` marks a state with one entry for each client. The
others let an attack evaluate an aggregator on many candidates, from one Gram matrix.
"""

from byzflow.engine.execute import extra_vectors
from byzflow.engine.extras import PerRow, check_stage, extras_for
from byzflow.engine.passes import column_pass, combine_pass, gram_pass
from byzflow.engine.walk import RowsWalk, weights_of
from byzflow.registry.spec import parse_rule

__all__ = [
    "PerRow",
    "RowsWalk",
    "check_stage",
    "column_pass",
    "combine_pass",
    "extra_vectors",
    "extras_for",
    "gram_pass",
    "parse_rule",
    "weights_of",
]
