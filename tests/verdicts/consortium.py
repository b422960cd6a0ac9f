"""Flower sites that train a head on embeddings. The fourth one may number its classes in another order."""

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch.nn.functional import cross_entropy

import byzflow
from byzflow_flower import LocalGrid, Robust

AGREED_LABELS = [0, 1, 2, 3, 4]
MISNUMBERED_LABELS = [2, 3, 1, 0, 4]


def make_client_app(site, x, y):
    app = ClientApp()
    net = torch.nn.Linear(128, 5)

    @app.train()
    def train(message, context):
        net.load_state_dict(message.content["arrays"].to_torch_state_dict())
        optimizer = torch.optim.Adam(net.parameters(), 3e-3)
        for rows in torch.arange(160).split(16):
            optimizer.zero_grad()
            loss = cross_entropy(net(x[rows]), y[rows])
            loss.backward()
            optimizer.step()
        metrics = MetricRecord({"num-examples": 160, "client-id": site, "train_loss": loss.item()})
        return Message(RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics}), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        net.load_state_dict(message.content["arrays"].to_torch_state_dict())
        logits = net(x[160:])
        accuracy = (logits.argmax(1) == y[160:]).float().mean().item()
        metrics = {"num-examples": 40, "accuracy": accuracy, "loss": cross_entropy(logits, y[160:]).item()}
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    return app


def train_consortium(labels, rounds, seed, ids=range(1, 7), **options):
    """Return the strategy after the run. Each site reports its place in `ids` as its client-id."""
    generator = torch.Generator().manual_seed(seed)
    random = np.random.default_rng(seed)
    centres = torch.randn(5, 128, generator=generator) + torch.randn(128, generator=generator)

    def draw_samples(shares):
        y = torch.multinomial(torch.as_tensor(shares), 200, True, generator=generator)
        return (centres[y] + 3 * torch.randn(200, 128, generator=generator)) / 10, y

    apps = {}
    for site, node in enumerate(ids):
        x, y = draw_samples(random.dirichlet([2.0] * 5))
        apps[node] = make_client_app(site, x, torch.tensor(labels)[y] if site == 3 else y)
    torch.manual_seed(seed)
    head = torch.nn.Linear(128, 5)
    options.setdefault("server_loss", byzflow.ValidationLoss(head, draw_samples([0.2] * 5), cross_entropy))
    strategy = Robust(FedAvg(), **options)
    strategy.start(grid=LocalGrid(apps), initial_arrays=ArrayRecord(head.state_dict()), num_rounds=rounds)
    return strategy
