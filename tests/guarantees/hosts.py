"""Runs `Sites` through their entry point."""

import asyncio
import logging
import pickle
import random
import re
import tempfile
from pathlib import Path

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import EvaluateRes, FitRes, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

import byzflow
from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.federation import Checkpoint, HonestNode, Rounds
from byzflow_flower import ClientLoss, Robust, legacy
from byzflow_flower.arrays.npy import encode_array, read_numeric
from tests.flower.older_api import OK, make_client_manager
from tests.guarantees.sites import TARGET, Trace
from tests.guarantees.trainers import run_as_rank, run_trainer
from tests.lightning.shared_ranks import call_on_ranks

FIRST_NODE = 100


def to_numpy(record):
    return {name: read_numeric(array) for name, array in record.items()}


def to_record(model):
    return ArrayRecord({name: encode_array(array) for name, array in model.items()})


def run(*all_sites):
    """Return a `Trace` for each."""
    if all_sites[0].setup.entry == "RobustDDP":
        return [call_on_ranks(sites.n, run_as_rank, sites) for sites in all_sites]
    with tempfile.TemporaryDirectory() as name:
        return [_run_here(sites, Path(tempfile.mkdtemp(dir=name))) for sites in all_sites]


def assert_same_models(first, second, setup):
    tolerance = 2e-2 if setup.model == "half" else 1e-4
    for name in first.models[0]:
        np.testing.assert_allclose(first.stack(name), second.stack(name), atol=tolerance, err_msg=name)


def _run_here(sites, folder):
    trace = Trace([sites.make_model()])
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: trace.warnings.append(re.sub(r"-?\d[\d.e+-]*", "N", record.getMessage()))
    loggers = [logging.getLogger(name) for name in ("flwr", "byzflow", "byzflow_lightning")]
    for logger in loggers:
        logger.addHandler(handler)
    try:
        HOSTS[sites.setup.entry if sites.protection != "none" else "Robust"](sites, trace, folder)
    finally:
        for logger in loggers:
            logger.removeHandler(handler)
    return trace


def _list_stops(sites):
    return [sites.rounds // 2, sites.rounds] if sites.change == "resume" else [sites.rounds]


def _order(sites, replies):
    return list(replies)[:: -1 if sites.change == "order" else 1]


class _LinearModel(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        for name, array in model.items():
            self.register_parameter(name, torch.nn.Parameter(torch.tensor(array)))

    def forward(self, inputs):
        return inputs @ self.w


def _make_validation_loss(sites, trace):
    """Return the loss of `Sites.compute_loss`, from a model and its data."""

    def compute_error(outputs, targets):
        trace.calls += 1
        return sites.scale_error(torch.nn.functional.mse_loss(outputs, targets))

    data = torch.eye(len(TARGET)), torch.tensor(TARGET).float()
    return byzflow.ValidationLoss(_LinearModel(trace.models[0]), data, compute_error)


def _make_options(sites, trace, read_model, get_id):
    def compute_loss(model):
        trace.calls += 1
        return sites.compute_loss(read_model(model))

    options = {"aggregator": sites.setup.rule, "f": sites.f}
    if sites.setup.validation == "ValidationLoss":
        options["server_loss"] = _make_validation_loss(sites, trace)
    elif sites.setup.validation != "none":
        options["server_loss"] = compute_loss if sites.setup.validation == "server_loss" else ClientLoss([FIRST_NODE])
    if sites.setup.sizes == "declared":
        options["sizes"] = {get_id(site): sites.get_size(site) for site in range(sites.n)}
    elif sites.setup.sizes not in ("equal", "unequal"):
        options["sizes"] = sites.setup.sizes
    if sites.trusted_norm:
        options["trusted_nodes"] = {get_id(site): sites.trusted_norm for site in sites.attackers}
    if sites.is_excluded:
        options["exclude_nodes"] = [get_id(site) for site in sites.attackers]
    return options


class _Grid(SendingGrid):
    """Without declared sizes, a site returns from its crash with a new id."""

    def __init__(self, sites, trace):
        app = ClientApp()
        app.train()(self.train)
        app.evaluate()(self.evaluate)
        super().__init__(dict.fromkeys(range(FIRST_NODE, FIRST_NODE + 2 * sites.n), app))
        self.sites = sites
        self.trace = trace

    def get_site(self, node):
        return (node - FIRST_NODE) % self.sites.n

    def get_node_ids(self):
        number = len(self.trace.models)
        nodes = [FIRST_NODE + site for site in self.sites.list_connected(number)]
        if self.sites.setup.participation == "dropouts" and self.sites.setup.sizes != "declared" and number >= 5:
            nodes[-1] += self.sites.n
        return nodes

    def send_and_receive(self, messages, *, timeout=None):
        number = len(self.trace.models)
        delivered = [m for m in messages if not self.sites.is_silent(self.get_site(m.metadata.dst_node_id), number)]
        return _order(self.sites, super().send_and_receive(delivered, timeout=timeout))

    def train(self, message, context):
        site = self.get_site(context.node_id)
        model = self.sites.train(to_numpy(message.content["arrays"]), site, len(self.trace.models))
        metrics = MetricRecord({"num-examples": self.sites.report_size(site), "size": self.sites.report_size(site)})
        metrics["train_loss"] = self.sites.report_loss(site, len(self.trace.models))
        return Message(RecordDict({"arrays": to_record(model), "metrics": metrics}), reply_to=message)

    def evaluate(self, message, context):
        site = self.get_site(context.node_id)
        metrics = {"num-examples": self.sites.report_size(site), "score": self.sites.report_score(site)}
        metrics["eval_loss"] = self.sites.compute_loss(to_numpy(message.content["arrays"]))
        self.trace.calls += site == 0 and self.sites.setup.validation == "ClientLoss"
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)


def _run_flower(sites, trace, folder):
    grid = _Grid(sites, trace)

    def record_round(number, arrays):
        if number == len(trace.models):
            trace.models.append(to_numpy(arrays))
            if isinstance(strategy, Robust):
                trace.tolerances.append(strategy.f)
                trace.weights.append({grid.get_site(node): share for node, share in strategy.audit[-1].weights.items()})
        random.seed(len(trace.models))

    for stop in _list_stops(sites):
        strategy = FedAvg(fraction_train=sites.fraction, fraction_evaluate=sites.fraction)
        if sites.protection != "none":
            options = _make_options(sites, trace, to_numpy, lambda site: FIRST_NODE + site)
            strategy = Robust(strategy, checkpoint=folder if sites.change == "resume" else None, **options)
        random.seed(len(trace.models))
        result = strategy.start(grid, to_record(trace.models[0]), stop, evaluate_fn=record_round)
    for name, records in {"score": result.evaluate_metrics_clientapp, "size": result.train_metrics_clientapp}.items():
        for key in name, f"robust-{name}":
            trace.metrics[key] = [metrics[key] for metrics in records.values() if key in metrics]
    if isinstance(strategy, Robust):
        strategy.save_state(folder / "state")
        trace.state_bytes = (folder / "state").stat().st_size


def _run_older_flower(sites, trace, folder):
    def name_arrays(arrays):
        return dict(zip(trace.models[0], arrays, strict=True))

    options = _make_options(sites, trace, lambda record: name_arrays(to_numpy(record).values()), str)
    strategy = legacy.Robust(older.FedAvg(fraction_fit=sites.fraction, fraction_evaluate=sites.fraction), **options)
    trace.metrics |= {"score": [], "robust-score": []}
    parameters = ndarrays_to_parameters(list(trace.models[0].values()))
    for number in range(1, sites.rounds + 1):
        random.seed(number)
        results = []
        clients = make_client_manager(list(map(str, sites.list_connected(number))))
        for client, _ in strategy.configure_fit(number, parameters, clients):
            model = sites.train(trace.models[-1], int(client.cid), number)
            if model is not None:
                arrays = ndarrays_to_parameters(list(model.values()))
                metrics = {"train_loss": sites.report_loss(int(client.cid), number)}
                results.append((client, FitRes(OK, arrays, sites.report_size(int(client.cid)), metrics)))
        parameters = strategy.aggregate_fit(number, _order(sites, results), [])[0] or parameters
        trace.models.append(name_arrays(parameters_to_ndarrays(parameters)))
        scores = []
        for client, _ in strategy.configure_evaluate(number, parameters, clients):
            site = int(client.cid)
            if not sites.is_silent(site, number):
                scores.append((client, EvaluateRes(OK, sites.report_score(site), sites.report_size(site), {})))
        score, twins = strategy.aggregate_evaluate(number, _order(sites, scores), [])
        if score is not None:
            trace.metrics["score"].append(score)
            trace.metrics["robust-score"].append(twins["robust-loss"])
        trace.tolerances.append(strategy.robust.f)
        trace.weights.append({int(strategy.clients[node]): share for node, share in strategy.audit[-1].weights.items()})
        if number in _list_stops(sites):  # this API has no checkpoints
            strategy.robust.save_state(folder / "state")
            strategy.robust.load_state(folder / "state")
    trace.state_bytes = (folder / "state").stat().st_size


def _run_server(sites, trace, folder):
    has_start = sites.setup.entry == "RobustServer(start)"

    def make_model(value):
        return value if has_start else {name: array + value[name] for name, array in trace.models[-1].items()}

    options = _make_options(sites, trace, make_model, int)
    server = byzflow.RobustServer(**options)
    for number in range(1, sites.rounds + 1):
        start = trace.models[-1]
        asked = range(sites.n) if sites.setup.participation == "dropouts" else sites.list_connected(number)
        asked = random.Random(number).sample(asked, int(sites.fraction * len(asked)))
        replies = {site: sites.train(start, site, number) for site in _order(sites, asked)}
        for site, model in replies.items():
            if model is not None and not has_start:
                replies[site] = {name: np.asarray(model[name] - start[name]) for name in start}
        outcome = server.aggregate(replies, start=start if has_start else 0)
        trace.models.append(make_model(outcome.value))
        trace.weights.append(outcome.weights)
        trace.tolerances.append(server._receiver.f)
        if number in _list_stops(sites):
            state = server.state_dict()
            server = byzflow.RobustServer(**options)
            server.load_state_dict(state)
    trace.state_bytes = len(pickle.dumps(state))


class _Node(HonestNode):
    next_batch = honest_gradient = apply_server_gradient = None

    def __init__(self, sites, site, trace):
        self.sites = sites
        self.site = site
        self.trace = trace
        self.vector = self.flatten(trace.models[0])

    def flatten(self, model):
        return torch.from_numpy(np.concatenate([array.ravel() for array in model.values()]))

    def name_arrays(self, vector):
        first = self.trace.models[0]
        parts = vector.split([array.size for array in first.values()])
        return {name: part.numpy().reshape(first[name].shape) for name, part in zip(first, parts, strict=True)}

    def describe_layers(self):
        return {name: array.shape for name, array in self.trace.models[0].items()}

    def get_parameters(self):
        return self.vector.clone()

    def set_parameters(self, vector):
        self.vector = vector.clone()

    def half_step(self):
        model = self.sites.train(self.name_arrays(self.vector), self.site, len(self.trace.models))
        return self.vector * torch.nan if model is None else self.flatten(model)

    def local_update(self):
        return self.half_step() - self.vector

    def state(self):
        return {"vector": self.vector}

    def load_state(self, state):
        self.set_parameters(state["vector"])


def _run_federation(sites, trace, folder):
    async def run_rounds(stop):
        nodes = {site: _Node(sites, site, trace) for site in range(sites.n)}
        options = _make_options(sites, trace, nodes[0].name_arrays, int)
        options["rounds"] = Rounds(fraction=sites.fraction, sizes=options.pop("sizes", None))
        options["checkpoint"] = Checkpoint(folder, every=stop, resume=len(trace.models) > 1)
        options |= {"topology": "k_regular:6"} if sites.setup.entry == "gossip" else {"exchange": "updates"}
        if "server_loss" in options:  # it needs a LearnerNode, which holds the model
            arrays = [(name, torch.tensor(array)) for name, array in trace.models[0].items()]
            options["server"] = byzflow.LearnerNode(torch.nn.ParameterDict(arrays), (torch.ones(1, 1), torch.ones(1)))
        async with byzflow.Federation(nodes, **options) as federation:
            while len(trace.models) <= stop:
                report = await federation.round()
                trace.models.append(nodes[0].name_arrays(nodes[0].vector))
                trace.weights.append(report.weights)
                trace.tolerances.append(federation.state.operator.declared)

    for stop in _list_stops(sites):
        asyncio.run(run_rounds(stop))
    trace.state_bytes = (folder / "federation.safetensors").stat().st_size


HOSTS = {
    "Robust": _run_flower,
    "legacy.Robust": _run_older_flower,
    "RobustServer": _run_server,
    "RobustServer(start)": _run_server,
    "Federation": _run_federation,
    "gossip": _run_federation,
    "VirtualWorkers": run_trainer,
}
