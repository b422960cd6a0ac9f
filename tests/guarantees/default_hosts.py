"""Trains five participants through each entry point. The last one reverses its updates, and no entry point is told.

Each function returns the share of the task that is learned: 1 at best, and 0 or less if the attack succeeds.
"""

import asyncio
import inspect
import warnings
from dataclasses import replace

import lightning.pytorch as pl
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import FitRes, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg
from torch import nn
from torch.utils.data import DataLoader

import byzflow
from byzflow.config.build import build_federation
from byzflow.federation import HonestNode
from byzflow_flower import GossipStrategy, LocalGrid, Robust, gossip_client, legacy
from byzflow_lightning import GossipTraining, RobustDDP, VirtualWorkers
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.flower.older_api import OK, make_client_manager
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.lightning.shared_ranks import call_on_ranks

COUNT, ROUNDS, SIZE = 5, 8, 40
FAULTY = COUNT - 1
REVERSAL = -5  # so that the plain mean moves backwards
RATE = 0.3


def compute_update(weights, site, faulty=FAULTY):
    """Return a step towards weights of 1."""
    noise = torch.randn(SIZE, generator=torch.Generator().manual_seed(site))
    return (REVERSAL if site == faulty else 1) * RATE * (1 + 0.1 * noise - torch.as_tensor(weights))


def measure_progress(weights):
    return 1 - float((1 - torch.as_tensor(weights).detach()).square().mean().sqrt())


def train_robust_server(options):
    server = byzflow.RobustServer(**options)
    weights = torch.zeros(SIZE)
    for _ in range(ROUNDS):
        weights = (
            weights + server.aggregate({site: compute_update(weights, site) for site in range(COUNT)}, start=0).value
        )
    return measure_progress(weights)


def _make_grid(prepare=lambda app: None):
    app = ClientApp()

    @app.train()
    def train(message, context):
        weights = message.content["arrays"].to_torch_state_dict()["w"]
        arrays = ArrayRecord({"w": weights + compute_update(weights, context.node_id - 1)})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    prepare(app)
    return LocalGrid(dict.fromkeys(range(1, COUNT + 1), app))


def train_robust(options):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), **options)
    result = strategy.start(_make_grid(), ArrayRecord({"w": torch.zeros(SIZE)}), ROUNDS)
    return measure_progress(result.arrays.to_torch_state_dict()["w"])


def train_legacy_robust(options):
    strategy = legacy.Robust(older.FedAvg(), **options)
    parameters = ndarrays_to_parameters([torch.zeros(SIZE).numpy()])
    clients = make_client_manager(list(map(str, range(COUNT))))
    for number in range(1, ROUNDS + 1):
        weights = torch.tensor(parameters_to_ndarrays(parameters)[0])
        results = []
        for client, _ in strategy.configure_fit(number, parameters, clients):
            trained = weights + compute_update(weights, int(client.cid))
            results.append((client, FitRes(OK, ndarrays_to_parameters([trained.numpy()]), 1, {})))
        parameters, _ = strategy.aggregate_fit(number, results, [])
    return measure_progress(parameters_to_ndarrays(parameters)[0].copy())


def train_gossip_client(options, graph="complete"):
    strategy = GossipStrategy(graph, COUNT)
    strategy.start(_make_grid(lambda app: gossip_client(app, **options)), ArrayRecord({"w": torch.zeros(SIZE)}), ROUNDS)
    return measure_progress(strategy.models[1].to_torch_state_dict()["w"])


def train_gossip_peer(options):
    def run_site(peers, index):
        model = nn.ParameterDict({"w": torch.zeros(SIZE)})
        with byzflow.GossipPeer(model, peers, index, timeout=WAIT_S, **options) as peer:
            for _ in range(ROUNDS):
                model["w"].data += compute_update(model["w"].data, index)
                peer.mix()
        return measure_progress(model["w"])

    return run_sites(run_site, COUNT)[0]


class Node(HonestNode):
    next_batch = honest_gradient = apply_server_gradient = None

    def __init__(self, site):
        self.site = site
        self.weights = torch.zeros(SIZE)

    def get_parameters(self):
        return self.weights.clone()

    def set_parameters(self, vector):
        self.weights = vector.clone()

    def local_update(self):
        return compute_update(self.weights, self.site)

    def half_step(self):
        return self.weights + self.local_update()


def train_federation(options, topology="star"):
    nodes = [Node(site) for site in range(COUNT)]
    exchange = "updates" if topology == "star" else None
    byzflow.Federation(nodes, topology, exchange=exchange, **options).train(ROUNDS)
    return measure_progress(nodes[0].weights)


def _make_config(options):
    settings = {"nodes.count": COUNT, "federation.rounds": ROUNDS, "data.train": 300, "data.features": 30}
    return make_config(settings | {f"aggregation.{key}": value for key, value in options.items()})


def _reverse(node):
    def wrap(method):
        async def send_reversed():
            vector = method()
            return REVERSAL * (await vector if inspect.isawaitable(vector) else vector)

        return send_reversed

    node.local_update = wrap(node.local_update)
    node.honest_gradient_for_next_batch = wrap(node.honest_gradient_for_next_batch)
    return node


def _measure_gain(history):
    """Return the accuracy on three classes, where chance gives 0."""
    return (history[-1].metrics["accuracy"] - 1 / 3) * 1.5


def train_config(options):
    federation = build_federation(_make_config(options), "star")
    _reverse(federation[FAULTY])
    return _measure_gain(federation.train(ROUNDS))


def train_node_processes(options):
    deployment = make_deployment(_make_config(options))
    make_node = deployment.node
    deployment = replace(deployment, node=lambda id: _reverse(make_node(id)) if id == FAULTY else make_node(id))
    processes = make_processes(deployment)
    asyncio.run(run_processes(processes.values()))
    return _measure_gain(processes["server"].history)


class Module(pl.LightningModule):
    """Each batch is the number of its site. With ranks, the last one is faulty."""

    def __init__(self):
        super().__init__()
        self.w = nn.Parameter(torch.zeros(SIZE))

    def training_step(self, batch, index):
        if torch.distributed.is_initialized():
            update = compute_update(self.w.detach(), self.global_rank, self.trainer.world_size - 1)
        else:
            update = compute_update(self.w.detach(), int(batch))
        return -(update * self.w).sum()

    def configure_optimizers(self):
        return torch.optim.SGD([self.w], 1.0)


def train_gossip_training(options):
    loaders = [DataLoader(torch.tensor([site])) for site in range(COUNT)]
    training = GossipTraining(Module(), loaders, trainer=False, **options)
    training.train(ROUNDS)
    return measure_progress(training[0].learner.module.w)


def _fit(batch_size, **options):
    module = Module()
    with warnings.catch_warnings(action="ignore"):
        trainer = pl.Trainer(
            **QUIET_OPTIONS | {"accelerator": "cpu", "max_steps": 2 * ROUNDS, "max_epochs": -1} | options
        )
        trainer.fit(module, DataLoader(torch.arange(COUNT), batch_size))
    return measure_progress(module.w)


def train_virtual_workers(options):
    return _fit(COUNT, callbacks=[VirtualWorkers(COUNT, momentum=0.0, **options)])


def fit_as_rank(options):
    if options is None:
        return _fit(1, devices=3, strategy="robust_ddp")
    return _fit(1, devices=3, strategy="ddp", callbacks=[RobustDDP(**options)])


def train_ranks(options):
    """With None, it uses the strategy "robust_ddp"."""
    return call_on_ranks(3, fit_as_rank, options)
