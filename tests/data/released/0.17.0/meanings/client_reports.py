"""What clients report: their names in the verdict, and their metrics as Flower's means."""

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import LocalGrid, Robust

from .tools import program


@program
def claims_and_means():
    app = ClientApp()

    @app.train()
    def train(message, context):
        node = context.node_id
        (sent,) = message.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([sent + (node if node < 5 else -100)])
        metrics = MetricRecord({"num-examples": node, "client-id": 10 * node, "score": float(node)})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    strategy = Robust(FedAvg(fraction_evaluate=0.0), "median", f=1, audit_file="audit.jsonl")
    result = strategy.start(LocalGrid(dict.fromkeys(range(1, 6), app)), ArrayRecord([np.zeros(2)]), 3)
    entry = byzflow.make_verdict("audit.jsonl").entries[0]
    return {"score": result.train_metrics_clientapp[3]["score"], "suspect": [entry.participant, entry.claim]}
