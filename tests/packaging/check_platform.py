"""Check an installed byzflow on this operating system: the README's line for Flower, also with worker processes."""

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import LocalGrid, Robust

PARAMETERS = 2_500_000  # the positions of a sample of them overflow 32 bits
app = ClientApp()


@app.train()
def train(message, context):
    torch.backends.cudnn.deterministic = True  # as many clients do
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    step = -100 if context.node_id == 1 else 1
    content = {"arrays": ArrayRecord([weights + step]), "metrics": MetricRecord({"num-examples": 10})}
    return Message(RecordDict(content), reply_to=message)


def train_one_round(**workers):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=2)
    with LocalGrid(dict.fromkeys(range(1, 8), app), **workers) as grid:
        result = strategy.start(grid, ArrayRecord([np.zeros(PARAMETERS, np.float32)]), num_rounds=1)
    return result.arrays.to_numpy_ndarrays()[0]


if __name__ == "__main__":
    weights = train_one_round()
    assert 0.5 < weights.min() <= weights.max() < 1.5, "the attacker has moved the model"
    np.testing.assert_array_equal(train_one_round(jobs=1), weights)
