"""Ten sites with a small model, of which three may have a gross fault."""

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import LocalGrid, Robust

D = 100
START = {"w": np.full(D, 30.0), "head": np.zeros(D), "bn.running_mean": np.zeros(3), "bn.running_var": np.ones(3)}
FAULTS = {
    "random": lambda start, end, random: {name: 90 * random.normal(size=len(end[name])) for name in end},
    "zeros": lambda start, end, random: {name: 0 * end[name] for name in end},
    "reversed": lambda start, end, random: {name: start[name] - 10 * (end[name] - start[name]) for name in end},
    "boosted": lambda start, end, random: {name: start[name] + 100 * (end[name] - start[name]) for name in end},
    "statistics": lambda start, end, random: end | {"bn.running_var": 1e4 * end["bn.running_var"]},
}


def make_reply(start, site, number, fault=None, onset=1, steps=1):
    """Each step adds about 1 to the weights. The first three sites have the fault."""
    random = np.random.default_rng([site, number])
    end = start | {name: start[name] + steps * random.normal(1, 0.5, D) for name in ("w", "head")}
    return fault(start, end, random) if fault and site < 3 and number >= onset else end


def train(strategy, reply=make_reply, examples=(10,) * 10, rounds=6, **options):
    """Return the mean step of each round, and the last model."""
    app = ClientApp()
    models = []

    @app.train()
    def reply_to(message, context):
        site = context.node_id - 10
        model = reply(models[-1], site, message.content["config"]["server-round"], **options)
        metrics = MetricRecord({"num-examples": examples[site], "loss": 1e6 if site < 3 else 1.0})
        return Message(RecordDict({"arrays": write_record(model), "metrics": metrics}), reply_to=message)

    def keep_model(number, record):
        models.append({name: array.numpy() for name, array in record.items()})

    grid = LocalGrid(dict.fromkeys(range(10, 10 + len(examples)), app))
    strategy.start(grid, write_record(START), rounds, evaluate_fn=keep_model)
    return np.diff([model["w"].mean() for model in models]), models[-1]


def write_record(model):
    return ArrayRecord({name: Array(array) for name, array in model.items()})


def protect(*arguments, **options):
    return Robust(FedAvg(fraction_evaluate=0.0), *arguments, **options)
