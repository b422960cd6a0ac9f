"""What poisoned BatchNorm statistics and false example counts cost in Flower.

Ten sites of unequal size fine-tune a small network on digits. It was pretrained on brighter images, so its statistics
must adapt. The smallest sites attack. Cells are the mean test accuracy in % after a quarter of the rounds, and at the
end.

    python -m benchmarks.accuracy.flower_lies
"""

from __future__ import annotations

import argparse
import logging
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from byzflow.learning import load
from byzflow_flower import LocalGrid, Robust

SIZES = (30, 30, 30, 40, 50, 60, 60, 120, 250, 470)
VALIDATION_SAMPLES = 200
DEFENCES: dict[str, dict[str, Any] | None] = {
    "FedAvg": None,
    "`Robust`": {},
    '`buffers="median"`': {"buffers": "median"},
    '`sizes="reported"`': {"sizes": "reported"},
}


class Attack(NamedTuple):
    """`poison` maps the honest change of the arrays whose names end in `suffixes` to the one that is sent."""

    attackers: int = 0
    suffixes: tuple[str, ...] = ()
    poison: Callable[[Tensor], Tensor] = torch.neg
    examples: int = 0
    batches: int = 0


STATISTICS = ("running_mean", "running_var")
WEIGHTS = ("weight", "bias")
ATTACKS = {
    "none": Attack(),
    "4 add 1,000 to their statistics": Attack(4, STATISTICS, lambda change: change + 1000),
    "4 subtract 1,000": Attack(4, STATISTICS, lambda change: change - 1000),
    "4 subtract 1,000, and count a million batches": Attack(4, STATISTICS, lambda change: change - 1000, batches=10**6),
    "4 reverse their statistics' change, with that count": Attack(4, STATISTICS, batches=10**6),
    "1 reverses its update": Attack(1, WEIGHTS),
    "1 reports a million examples": Attack(1, examples=10**6),
    "1 does both": Attack(1, WEIGHTS, examples=10**6),
}


def train_epoch(net: nn.Module, x: Tensor, y: Tensor) -> None:
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for batch in torch.randperm(len(y)).split(32):
        optimizer.zero_grad()
        cross_entropy(net.train()(x[batch]), y[batch]).backward()
        optimizer.step()


def run_federation(attack: Attack, options: dict[str, Any] | None, seed: int, rounds: int) -> list[float]:
    """Return the test accuracy in % before the first round, and after each."""
    random.seed(seed)
    torch.manual_seed(seed)
    data = load("digits")
    x, y = data.train_x, data.train_y
    validation, *sites = torch.randperm(len(y))[: VALIDATION_SAMPLES + sum(SIZES)].split([VALIDATION_SAMPLES, *SIZES])
    net = nn.Sequential(nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))
    train_epoch(net, 8 * x[sites[-1]], y[sites[-1]])
    app = ClientApp()
    accuracies = []

    @app.train()
    def train_site(message: Message, context: Context) -> Message:
        site = int(context.node_config["partition-id"])
        sent = message.content.array_records["arrays"].to_torch_state_dict()
        net.load_state_dict(sent)
        train_epoch(net, x[sites[site]], y[sites[site]])
        trained = net.state_dict()
        examples = SIZES[site]
        if site < attack.attackers:
            examples = attack.examples or examples
            trained["1.num_batches_tracked"] += attack.batches
            for name in sent:
                if name.endswith(attack.suffixes):
                    trained[name] = sent[name] + attack.poison(trained[name] - sent[name])
        content = RecordDict({"arrays": ArrayRecord(trained), "metrics": MetricRecord({"num-examples": examples})})
        return Message(content, reply_to=message)

    @torch.no_grad()
    def predict_scores(model: ArrayRecord, inputs: Tensor) -> Any:
        net.load_state_dict(model.to_torch_state_dict())
        return net.eval()(inputs)

    def compute_loss(model: ArrayRecord) -> Tensor:
        return cross_entropy(predict_scores(model, x[validation]), y[validation])

    def record_accuracy(number: int, model: ArrayRecord) -> None:
        accuracies.append(100 * (predict_scores(model, data.test_x).argmax(1) == data.test_y).float().mean().item())

    plain = FedAvg(fraction_evaluate=0.0)
    strategy = plain if options is None else Robust(plain, server_loss=compute_loss, **options)
    grid = LocalGrid(dict.fromkeys(range(10, 10 + len(SIZES)), app))
    strategy.start(grid, ArrayRecord(net.state_dict()), num_rounds=rounds, evaluate_fn=record_accuracy)
    return accuracies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=16)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    print(f"| attack | {' | '.join(DEFENCES)} |\n|---|{'---:|' * len(DEFENCES)}")
    for name, attack in ATTACKS.items():
        cells = []
        for options in DEFENCES.values():
            runs = [run_federation(attack, options, seed, arguments.rounds) for seed in range(arguments.seeds)]
            means = np.mean(runs, 0)
            cells.append(f"{means[arguments.rounds // 4]:.0f} / {means[-1]:.1f}")
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
