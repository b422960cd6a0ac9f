"""Write servers with validation data, and their states, with the installed release into the current folder."""

import gzip
import math
import pickle
from functools import partial
from pathlib import Path

import numpy as np

import byzflow

LOSS = partial(math.dist, [1.0] * 12)
AGGREGATORS = ("auto", "validated_mean", "validated_mean(readmission=0.5, memory=true)")


def train(aggregator):
    """Sender 0 reverses its update."""
    server = byzflow.RobustServer(aggregator, f=1, server_loss=LOSS)
    for number in range(6):
        updates = 0.5 + 0.1 * np.random.RandomState(number).randn(7, 12)
        updates[0] *= -1
        outcome = server.aggregate(dict(enumerate(updates)))
    assert list(outcome.excluded) == [0]
    return {"pickle": pickle.dumps(server), "state": server.state_dict()}


if __name__ == "__main__":
    servers = {aggregator: train(aggregator) for aggregator in AGGREGATORS}
    Path(f"validated_{byzflow.__version__}.pickle.gz").write_bytes(gzip.compress(pickle.dumps(servers), mtime=0))
