"""One of the 18 federations, trained through `Robust`.

The clients are ordinary ClientApps with a torch module and `torch.optim.SGD`. They get the benchmark's batches, so this
also checks its stacked training. Rounding differs, and a search can turn that into another attack.
"""

from __future__ import annotations

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy
from torch import nn

from byzflow.benchmark.tasks import FEDAVG, ROUNDS, WRONG_LABELS, Task
from byzflow.benchmark.training import (
    NO_SAMPLE,
    TESTED_ROUNDS_BEFORE_END,
    Accuracy,
    Run,
    plan_round,
    summarize_sites,
)
from byzflow_flower import AttackedGrid, LocalGrid, Robust


def make_module(run: Run) -> nn.Sequential:
    """Return the linear model or MLP of a run, with its current parameters."""
    parameters, layers = run.split_models(run.model[None]), []
    for weight, bias in zip(parameters[::2], parameters[1::2], strict=True):
        layer = nn.Linear(*weight.shape[1:])
        layer.load_state_dict({"weight": weight[0].T, "bias": bias[0, 0]})
        layers += [layer, nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def make_client(run: Run, site: int) -> ClientApp:
    app, module = ClientApp(), make_module(run)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        module.load_state_dict(message.content.array_records["arrays"].to_torch_state_dict())
        optimizer = torch.optim.SGD(module.parameters(), lr=run.task.lr)
        round = message.content.config_records["config"]["server-round"]
        assert isinstance(round, int)
        for padded in plan_round(run.task, run.seed, round - 1).batches[site]:
            batch = padded[padded != NO_SAMPLE]
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(run.sites.x[batch]), run.sites.y[batch]).backward()
            optimizer.step()
        metrics = MetricRecord({"num-examples": len(run.sites.indices[site])})
        return Message(RecordDict({"arrays": ArrayRecord(module.state_dict()), "metrics": metrics}), reply_to=message)

    return app


def train_in_flower(task: Task, rule: str, attack: str, seed: int) -> Accuracy:
    run, accuracies = Run(task, seed, bool(attack)), []
    strategy: Strategy = FedAvg(fraction_evaluate=0)
    if rule != FEDAVG:
        strategy = Robust(strategy, rule, f=0 if rule == "mean" else task.f)
    grid: Grid = LocalGrid({site + 1: make_client(run, site) for site in range(task.n)})
    if attack == WRONG_LABELS:
        run.shift_attackers_labels()
    elif attack:
        assert isinstance(strategy, Robust)
        grid = AttackedGrid(grid, attack, nodes=[site + 1 for site in run.attackers], against=strategy)

    def record_accuracy(round: int, arrays: ArrayRecord) -> None:
        if ROUNDS - (round - 1) in TESTED_ROUNDS_BEFORE_END:
            run.model = torch.cat([array.t().flatten() for array in arrays.to_torch_state_dict().values()])
            accuracies.append(run.measure_accuracy())

    strategy.start(grid, ArrayRecord(make_module(run).state_dict()), num_rounds=ROUNDS, evaluate_fn=record_accuracy)
    return summarize_sites(run, torch.stack(accuracies).mean(0))
