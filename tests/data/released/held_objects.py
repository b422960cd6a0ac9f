"""Objects that users hold, each with a use of it. A release pickles them, and later releases must use them alike.

    python held_objects.py RECORD    # with that release installed; writes RECORD/held_objects.json.gz

The file has each pickle, and the result of its use in that release. It leaves out an object that the release lacks,
or that did not work after its own release had opened it.
"""

import base64
import contextlib
import copy
import dataclasses
import gzip
import json
import logging
import pickle
import sys
import warnings
from functools import cache, partial
from pathlib import Path
from pkgutil import resolve_name

import lightning
import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import Strategy

import byzflow

ROWS = torch.arange(36.0).reshape(12, 3).sin()
X, Y = torch.arange(48.0).reshape(16, 3).cos(), torch.arange(16) % 2
PAIR = "(first=alie, second=ipm)"
ARGUMENTS = {"mixture": PAIR, "switching": PAIR, "sampled": "(attack=alie)"}
ARGUMENTS |= {"gas": "(rule=median)", "layerwise": "(rule=median)", "huber": "(threshold=1)", "rlr": "(threshold=1)"}
ARGUMENTS |= {"centered_clipping": "(tau=1)", "monna": "(reference_index=0)"}
FILE = "held_objects.json.gz"


def call(path, *args, **kwargs):
    """Call a function or class. Releases differ in their paths, so `path` may list several."""
    for name in path.split():
        try:
            function = resolve_name(name)
        except (ImportError, AttributeError):
            continue
        return function(*args, **kwargs)
    raise ImportError(path)


def read_fields(*names):
    return lambda held: [getattr(held, name) for name in names]


def catch(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except byzflow.ByzflowError as error:
        return error
    raise AssertionError(f"{function} raised no error")


def make_module():
    module = torch.nn.Linear(3, 2)
    module.load_state_dict({"weight": ROWS[:2], "bias": ROWS[2, :2]})
    return module


def make_node():
    return call(
        "byzflow.LearnerNode byzflow.federation.learner_node.LearnerNode",
        make_module(),
        (X, Y),
        batch_size=16,
        test=(X, Y),
    )


@cache
def train_federation():
    federation = call("byzflow.federation.federation.Federation", [make_node() for _ in range(3)], "star", "median")
    federation.train(2) if hasattr(federation, "train") else call("asyncio.run", run_federation(federation))
    return federation


async def run_federation(federation):
    async with federation:
        await federation.run(2)


def train_client(message, context):
    place = int(context.node_config["partition-id"])
    model = message.content.array_records["arrays"]["w"].numpy() + np.float32(np.nan if place == 4 else place**2)
    content = {"arrays": ArrayRecord({"w": Array(model)}), "metrics": MetricRecord({"num-examples": 10})}
    return Message(RecordDict(content), reply_to=message)


def run_strategy(strategy):
    app = ClientApp()
    app.train()(train_client)
    grid = call("byzflow_flower.LocalGrid", dict.fromkeys(range(100, 105), app))
    result = strategy.start(grid=grid, initial_arrays=ArrayRecord({"w": Array(np.zeros(2, np.float32))}), num_rounds=2)
    return [result.arrays["w"].numpy(), len(strategy.audit), strategy.f, strategy.trained]


class OwnStrategy(Strategy):
    """A user's strategy. Since 7c9663f, a `Robust` around Flower's `FedAvg` cannot be pickled."""

    def configure_train(self, server_round, arrays, config, grid):
        return [Message(RecordDict({"arrays": arrays}), node, "train") for node in grid.get_node_ids()]

    def aggregate_train(self, server_round, replies):
        return next(iter(replies)).content["arrays"], None

    def configure_evaluate(self, server_round, arrays, config, grid):
        return []

    def aggregate_evaluate(self, server_round, replies):
        return None

    def summary(self):
        pass


def make_strategy(trained=False):
    strategy = call("byzflow_flower.Robust", OwnStrategy(), "momentum | median", f=1, trained=("w",))
    if trained:
        run_strategy(strategy)
    return strategy


def make_legacy_strategy():
    return call("byzflow_flower.legacy.Robust", call("flwr.server.strategy.FedAvg"), "median", f=1)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = make_module()

    def training_step(self, batch, index):
        return torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit_workers(workers):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    module, loader = Module(), torch.utils.data.DataLoader([*zip(X, Y, strict=True)], 8)
    lightning.Trainer(max_epochs=1, accelerator="cpu", callbacks=[workers], **quiet).fit(module, loader)
    return module.layer.bias


def make_workers(attack, trained=False):
    workers = call("byzflow_lightning.VirtualWorkers", 4, 1, attack, "median")
    if trained:
        fit_workers(workers)
    return workers


def make_reducer():
    reducer = call("byzflow_lightning.RobustReducer", "median", f=1, trust="gather")
    if hasattr(reducer, "record"):
        reducer.record.steps = 3
    return reducer


def read_reducer(reducer):
    return [reducer.trust, reducer.audit.weights, reducer.f, reducer.sound]


def make_operator(name):
    operator = byzflow.parse(name + ARGUMENTS.get(name, ""), f=1)
    use_operator(operator)  # it may keep cached values
    return operator


def use_operator(operator):
    torch.manual_seed(0)
    try:
        return tuple(operator(ROWS).shape)
    except (byzflow.ByzflowError, TypeError):  # it needs more than rows
        return operator.name


def make_topology(spec="ring"):
    return call("byzflow.topology.topology:topology byzflow.gossip.topology:topology", spec, 6)


def make_varying():
    graphs = partial(pick_graph, make_topology())
    varying = call("byzflow.topology.varying.Varying byzflow.gossip.varying.Varying", tuple(range(6)), graphs)
    varying.at(0)
    return varying


def pick_graph(graph, *round_and_seed):
    return graph


def make_step_audit():
    audit = copy.copy(make_reducer().audit)
    return dataclasses.replace(audit, weights=(0.5, 0.5, 0.0), rejected=type(audit.rejected)({2: "NaN"}))


def make_record():
    record = make_reducer().record
    record.add(make_step_audit())
    return record


def load_config():
    assert byzflow.__version__ != "0.1.0", "a configuration is public since 0.2.0"
    with contextlib.chdir(Path(__file__).with_name("7c9663f") / "run"):  # so that it holds no path of this machine
        return call("byzflow.config.config.load", "gossip.toml", note=print)


def settings(name, *args, **kwargs):
    return partial(
        call, f"byzflow.federation.{name} byzflow.federation.supervision.{name}", *args, **kwargs
    ), read_fields(*kwargs)


OBJECTS = {
    "chain": (partial(make_operator, "arc | nnm | trimmed_mean"), lambda chain: chain(ROWS)),
    "result": (lambda: byzflow.parse("krum", f=1).explain(ROWS), read_fields("value", "weights", "n")),
    "result with a state": (
        lambda: byzflow.parse("momentum | median").explain(ROWS),
        lambda result: byzflow.aggregate("momentum | median", -ROWS, **result.state),
    ),
    "theory": (lambda: byzflow.theory("trimmed_mean", 7, 1), lambda theory: theory.as_dict()["kappa_upper"]),
    "bounds": (lambda: byzflow.parse("trimmed_mean", f=1).bounds(7, 1, 3), read_fields("breakdown")),
    "worst case": (lambda: byzflow.kappa_search("median", 5, 1, evaluations=20), read_fields("kappa", "honest")),
    "layout": (lambda: call("byzflow.rows.Rows.of", [{"w": row} for row in ROWS]).layout, lambda layout: None),
    "history": (lambda: train_federation().history, lambda history: [len(history), history.metric("loss")]),
    "report": (lambda: train_federation().history[-1], lambda report: [report.as_dict()["round"], bool(report.line())]),
    "node": (make_node, lambda node: [node.learner.module.bias, node.evaluate()["loss"]]),
    "training result": (lambda: make_node().learner.train(1), read_fields("update", "samples")),
    "attack node": (
        partial(call, "byzflow.federation.nodes.AttackNode", "sign_flip"),
        lambda node: node.byzantine_gradient(X, Y, [*ROWS]),
    ),
    "split": (
        lambda: call("byzflow.learning.datasets.Split byzflow.federation.datasets.Split", X, Y, X, Y, 2),
        read_fields("shape", "classes"),
    ),
    "config": (load_config, lambda config: config.as_dict()["nodes"]["count"]),
    "Adversary": settings("Adversary", nodes=(1,), knowledge="own"),
    "Checkpoint": settings("Checkpoint", folder="run", every=2),
    "Clusters": settings("Clusters", ((0, 1), (2, 3))),
    "Reports": settings("Reports", evaluate_every=2),
    "Rounds": settings("Rounds", quorum=2),
    "Supervision": settings("Supervision", max_restarts=1),
    "VirtualNode": (
        partial(call, "byzflow.federation.VirtualNode byzflow.federation.virtual_node.VirtualNode", dict, 3),
        read_fields("id"),
    ),
    "ActorPoolConfig": (partial(call, "byzflow.actors.ActorPoolConfig", "thread:", 2), read_fields("count")),
    "SubTask": (partial(call, "byzflow.actors.SubTask", max, (1, 2)), read_fields("args")),
    "Message": (partial(call, "byzflow.graph.Message", "gradient", 3), lambda message: "gradient" in repr(message)),
    "Mailbox": (partial(call, "byzflow.graph.Mailbox"), len),
    "topology": (make_topology, read_fields("nodes", "edges")),
    "varying topology": (make_varying, lambda varying: [varying.at(0).edges, varying.at(1).edges]),
    "analysis": (
        lambda: call("byzflow.topology.analysis.analyse byzflow.gossip.analysis.analyse", make_topology()),
        lambda report: [report.as_dict()["lambda2"], bool(report.lines())],
    ),
    "advice": (lambda: call("byzflow.topology.advice.advise", make_topology()), lambda advice: bool(advice.lines())),
    "error of a spec": (partial(catch, byzflow.parse, "median("), str),
    "error of a count": (partial(catch, byzflow.aggregate, "krum", ROWS[:2], f=1), read_fields("needed", "given")),
    "error of rows": (partial(catch, byzflow.aggregate, "mean", ROWS / 0, nonfinite="raise"), str),
    "strategy": (make_strategy, run_strategy),
    "strategy after a run": (partial(make_strategy, trained=True), run_strategy),
    "strategy of the older API": (make_legacy_strategy, read_fields("audit", "clients")),
    "gossip strategy": (partial(call, "byzflow_flower.GossipStrategy", "ring", 4), read_fields("patience", "audit")),
    "audit": (
        lambda: make_strategy(trained=True).audit,
        lambda audit: [[entry.server_round, len(entry.rejected), bool(entry.lines())] for entry in audit],
    ),
    "reputation": (
        partial(call, "byzflow_flower.reputation.Reputation", {1: 0.5}, {1: 2}),
        lambda reputation: sorted(reputation.excluded(2)),
    ),
    "RobustDDP": (partial(call, "byzflow_lightning.RobustDDP", "median", f=1), lambda ddp: read_reducer(ddp.reducer)),
    "RobustReducer": (make_reducer, read_reducer),
    "RankWatch": (partial(call, "byzflow_lightning.RankWatch", 5), lambda watch: [watch.every, watch.suspects()]),
    "VirtualWorkers": (partial(make_workers, "sign_flip"), fit_workers),
    "VirtualWorkers after a run": (partial(make_workers, "sign_flip", trained=True), fit_workers),
    "VirtualWorkers with a backdoor": (partial(make_workers, "backdoor"), read_fields("n", "f")),
    "step audit": (make_step_audit, lambda audit: [audit.weights, [*audit.rejected], bool(audit.skipped)]),
    "record": (make_record, read_fields("steps", "rejected")),
}
"""Name -> the function that makes the object, and the function that uses it."""
CONSTANT = (
    "chain",
    "topology",
    "Adversary",
    "Checkpoint",
    "Clusters",
    "Reports",
    "Rounds",
    "Supervision",
    "step audit",
)
"""Objects that equal those that a later release makes."""


def find_functions(name):
    """Return the functions of an object of `OBJECTS`, or of "operator NAME"."""
    return OBJECTS.get(name) or (partial(make_operator, name.removeprefix("operator ")), use_operator)


def to_plain(value):
    return json.loads(json.dumps(value, default=lambda part: part.tolist() if hasattr(part, "tolist") else dict(part)))


def read_objects(record):
    """Return name -> pickle, and the result of the object's use."""
    stored = json.loads(gzip.decompress((record / FILE).read_bytes()))
    return {name: (base64.b64decode(data), result) for name, (data, result) in stored.items()}


def write_objects(record):
    interface = json.loads((record / "interface.json").read_text(encoding="utf-8"))["interface"]
    lines = (line.partition(" ") for line in interface if not {"(", ","} & {*line})
    operators = [f"operator {name}" for kind, _, name in lines if kind in ("aggregator", "pre-aggregator", "attack")]
    stored = {}
    for name in [*OBJECTS, *operators]:
        make, use = find_functions(name)
        try:
            data = pickle.dumps(make())
            stored[name] = base64.b64encode(data).decode(), to_plain(use(pickle.loads(data)))
        except Exception as error:
            print(f"left out: {name}: {error!r:.150}")
    (record / FILE).write_bytes(gzip.compress(json.dumps(stored, indent=0).encode(), mtime=0))


if __name__ == "__main__":
    import held_objects  # the pickles name functions of this module, which must not be `__main__`

    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    held_objects.write_objects(Path(sys.argv[1]))
