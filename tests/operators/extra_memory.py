"""Prints what one call of each named rule needs beside its rows and its answer, as JSON: name -> bytes.

Each call is made in a process of its own, forked from one that has loaded everything and computed nothing.
"""

import json
import os
import sys

import numpy as np
import torch

import byzflow
from benchmarks.speed.operators.contestants import size
from benchmarks.speed.operators.memory import peak
from byzflow.operators import Operator
from byzflow.testing import make_sample_extras, shape_rows
from tests.operators.installed_operators import make_operator

WARM_UP_COORDINATES = (
    1 << 19
)  # coordinates of a first call: enough for all code of long rows, a part of which sums over parts
MATRIX_INPUTS = 100


def measure_extra_bytes(operator: Operator, rows: list[torch.Tensor]) -> int:
    """At the peak of one call, without the answer."""
    warm_up_rows = torch.stack([row[:WARM_UP_COORDINATES] for row in rows])
    extras = make_sample_extras(operator, warm_up_rows)
    operator(list(shape_rows(operator, warm_up_rows)), **extras)
    if operator.needs_matrices:
        rows = [row.view(-1, MATRIX_INPUTS) for row in rows]
    full_extras = {name: value if name == "losses" else rows[0] for name, value in extras.items()}
    if operator.needs_server_loss:
        full_extras["server_loss"] = lambda update: update[0]
    result, _, extra = peak(lambda: operator(rows, **full_extras))
    assert extra is not None
    return extra - size(result)


def main(n: int, d: int, names: list[str]) -> None:
    """One line of JSON a rule, for n float32 rows of d coordinates."""
    generator = np.random.default_rng(0)  # torch would start its threads, which do not survive a fork
    rows = [torch.from_numpy(generator.standard_normal(d, dtype=np.float32)) for _ in range(n)]
    for entry in map(byzflow.installed().find, names):
        child = os.fork()
        if not child:
            status = 1
            try:
                print(json.dumps({entry.operator.name: measure_extra_bytes(make_operator(entry, 1), rows)}), flush=True)
                status = 0
            finally:
                os._exit(status)
        os.waitpid(child, 0)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
