"""The verdict of `Robust` on large models with Adam: `python -m benchmarks.verdicts.large`. It chose no limit."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Callable, Sequence
from itertools import product

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn

import byzflow
from benchmarks.backdoors.tasks import load_fashion
from benchmarks.experiments import written
from benchmarks.federations.__main__ import LONG_TABLES
from byzflow_flower import LocalGrid, Robust

SITES, ROUNDS, BATCH_SIZE, MEDIAN_SIZE = 7, 20, 32, 160
FAULTY = 1
FAULTS = ("labels flipped", "labels shifted", "labels shuffled", "reversed update", "30 times the learning rate")
ALPHAS = {"alike": 1e3, "unlike": 0.5}


def make_mlp() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 600), nn.ReLU(), nn.Linear(600, 64), nn.ReLU(), nn.Linear(64, 10))


def make_cnn() -> nn.Module:
    convolutions = nn.Conv2d(1, 16, 4, 2), nn.ReLU(), nn.Conv2d(16, 32, 3, 2), nn.ReLU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(1152, 128), nn.ReLU(), nn.Linear(128, 10))


MODELS: dict[str, Callable[[], nn.Module]] = {"MLP, 510,000 weights": make_mlp, "CNN, 154,000 weights": make_cnn}


def draw_site(x: Tensor, y: Tensor, alpha: float, random: np.random.Generator) -> tuple[Tensor, Tensor]:
    chances = random.dirichlet(np.full(10, alpha))[y.numpy()] + 1e-12
    chosen = random.choice(len(y), int(MEDIAN_SIZE * random.lognormal(0, 0.5)), p=chances / chances.sum())
    return x[chosen], y[chosen]


def make_client(model: nn.Module, x: Tensor, y: Tensor, fault: str) -> ClientApp:
    wrong = {"labels flipped": 9 - y, "labels shifted": (y + 1) % 10, "labels shuffled": y[torch.randperm(len(y))]}
    y = wrong.get(fault, y)
    lr = 0.03 if fault == "30 times the learning rate" else 0.001
    app = ClientApp()

    @app.train()
    def train(message: Message, _: Context) -> Message:
        received = message.content.array_records["arrays"].to_torch_state_dict()
        model.load_state_dict(received)
        optimizer = torch.optim.Adam(model.parameters(), lr, fused=True)
        losses = []
        for batch in torch.randperm(len(y)).split(BATCH_SIZE):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            losses.append(loss.item())
        trained = model.state_dict()
        if fault == "reversed update":
            trained = {name: 2 * received[name] - value for name, value in trained.items()}
        metrics = MetricRecord({"num-examples": len(y), "train_loss": float(np.mean(losses))})
        return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics}), reply_to=message)

    return app


def judge_run(images: Sequence[Tensor], model_name: str, data: str, fault: str, seed: int) -> dict[str, str]:
    """Return "suspect" or "unusual" for each site that the verdict of one run names so."""
    torch.manual_seed(seed)
    random = np.random.default_rng(seed)
    model = MODELS[model_name]()
    clients = {}
    for node in range(1, SITES + 1):
        x, y = draw_site(images[0], images[1], ALPHAS[data], random)
        clients[node] = make_client(model, x, y, fault if node == FAULTY else "")
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1)
    strategy.start(grid=LocalGrid(clients), initial_arrays=ArrayRecord(model.state_dict()), num_rounds=ROUNDS)
    verdict = byzflow.make_verdict(strategy)
    assert verdict is not None
    return {one.participant: one.kind for one in verdict.findings if one.kind in ("suspect", "unusual")}


def format_row(title: str, kinds: Sequence[str]) -> str:
    return f"| {title} | {len(kinds)} | {kinds.count('suspect')} | {kinds.count('unusual')} |"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.verdicts.large", description=__doc__)
    parser.add_argument("--write", action="store_true", help="write the table into benchmarks/results")
    options = parser.parse_args(arguments)
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    images = load_fashion()
    lines = ["| | sites | suspect | unusual |", "| --- | --- | --- | --- |"]
    honest: dict[bool, list[str]] = {True: [], False: []}
    for place, fault in enumerate(("", "", *FAULTS)):
        faulty = []
        for seed, (model_name, data) in enumerate(product(MODELS, ALPHAS), 10 * place):
            kinds = judge_run(images, model_name, data, fault, seed)
            print(f"{fault or 'peace'}, {model_name}, {data}: {kinds}", flush=True)
            by_site = [kinds.get(f"node {node}", "") for node in range(1, SITES + 1)]
            if fault:
                faulty.append(by_site.pop(FAULTY - 1))
            honest[not fault] += by_site
        if fault:
            lines.append(format_row(fault, faulty))
    lines += [format_row("honest, in peace", honest[True]), format_row("honest, beside a fault", honest[False])]
    table = "\n".join(lines)
    if options.write:
        LONG_TABLES.write_text(written(LONG_TABLES.read_text(encoding="utf-8"), "named large", table), encoding="utf-8")
    print(table)


if __name__ == "__main__":
    main()
