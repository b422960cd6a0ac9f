"""Reports that include the final model, and the verdict of Flower's gossip."""

import json
from pathlib import Path

import numpy as np
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import GossipStrategy, Robust, gossip_client

from .flower_tools import make_app, make_arrays, make_grid
from .tools import program


def compute_loss(model):
    return float(np.square(model["w"].numpy() - 5).mean())


@program
def last_line_of_an_audit_has_the_final_model():
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "vetted_mean", server_loss=compute_loss, audit_file="audit.jsonl")
    start = make_arrays(w=np.zeros(2))
    strategy.start(make_grid(), start, 3, evaluate_fn=lambda _, model: MetricRecord({"loss": compute_loss(model)}))
    lines = [json.loads(line) for line in Path("audit.jsonl").read_text().splitlines()]
    basis = lines[-1]["basis"]
    return {"rounds": [line["round"] for line in lines], "loss": basis["next_loss"], "metrics": basis["final_metrics"]}


@program
def gossip_in_flower_has_a_verdict():
    app = make_app()
    gossip_client(app, "screened_gossip", f=1)
    strategy = GossipStrategy("complete", nodes=5)
    strategy.start(make_grid(app), make_arrays(w=np.zeros(2)), num_rounds=8)
    verdict = byzflow.make_verdict(strategy)
    return {"suspects": verdict.suspects, "participants": verdict.participants, "last round": verdict.last_round}
