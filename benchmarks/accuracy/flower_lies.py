"""What poisoned BatchNorm statistics and false example counts cost in Flower.

Seven sites of unequal size train a network with two BatchNorm layers on 14 x 14 MNIST images. The smallest sites
attack. Cells are the mean test accuracy in % after a quarter of the rounds, and at the end.

    python -m benchmarks.accuracy.flower_lies
"""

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

from benchmarks.accuracy.healthy_sites import load_images
from byzflow_flower import LocalGrid, Robust

SIZES = (60, 60, 60, 90, 120, 250, 500)
MOMENTA = (0.01, 0.1, 0.9, None)
TEST_SAMPLES = 1000
VALIDATION_SAMPLES = 200
DEFENCES: dict[str, dict[str, Any] | None] = {
    "FedAvg": None,
    "median": {"buffers": "median"},
    "validation": {},
    "f": {"server_loss": None, "f": 3},
    "f, sizes": {"server_loss": None, "f": 3, "sizes": dict(enumerate(SIZES, 10))},
}


class Attack(NamedTuple):
    """`poison` maps the honest change of the arrays whose names end in `suffixes` to the one that is sent."""

    attackers: int = 0
    suffixes: tuple[str, ...] = ()
    poison: Callable[[Tensor], Tensor] = torch.neg
    examples: int = 0
    batches: int = 0


STATISTICS = ("running_mean", "running_var")
ATTACKS = {
    "none": Attack(),
    "3 subtract 1,000": Attack(3, STATISTICS, lambda change: change - 1000, batches=10**6),
    "3 overshoot 100 times": Attack(3, ("running_mean",), lambda change: 100 * change, batches=10**6),
}
FALSE_COUNT = Attack(1, examples=10**6)


def train_epoch(net: nn.Module, x: Tensor, y: Tensor) -> None:
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for batch in torch.randperm(len(y)).split(32):
        optimizer.zero_grad()
        cross_entropy(net.train()(x[batch]), y[batch]).backward()
        optimizer.step()


def run_federation(
    attack: Attack, momentum: float | None, options: dict[str, Any] | None, seed: int, rounds: int
) -> list[float]:
    """Return the test accuracy in % before the first round, and after each."""
    random.seed(seed)
    torch.manual_seed(seed)
    x, y = map(torch.from_numpy, load_images("mnist"))
    counts = [VALIDATION_SAMPLES, TEST_SAMPLES, *SIZES]
    validation, test, *sites = torch.randperm(len(y))[: sum(counts)].split(counts)
    net = nn.Sequential()
    for width in x.shape[1], 32:
        net.extend([nn.Linear(width, 32, bias=False), nn.BatchNorm1d(32, momentum=momentum), nn.ReLU()])
    net.append(nn.Linear(32, 10))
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
        accuracies.append(100 * (predict_scores(model, x[test]).argmax(1) == y[test]).float().mean().item())

    plain = FedAvg(fraction_evaluate=0.0)
    strategy = plain if options is None else Robust(plain, "auto", **{"server_loss": compute_loss} | options)
    grid = LocalGrid(dict.fromkeys(range(10, 10 + len(SIZES)), app))
    strategy.start(grid, ArrayRecord(net.state_dict()), num_rounds=rounds, evaluate_fn=record_accuracy)
    return accuracies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=12)
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)

    def measure_cell(*settings: Any) -> str:
        means = np.mean([run_federation(*settings, seed, arguments.rounds) for seed in range(arguments.seeds)], 0)
        return f"{means[arguments.rounds // 4]:.0f} / {means[-1]:.0f}"

    print(f"| attack | momentum | {' | '.join(DEFENCES)} |\n|---|---|{'---:|' * len(DEFENCES)}")
    for name, attack in ATTACKS.items():
        for momentum in MOMENTA:
            cells = [measure_cell(attack, momentum, options) for options in DEFENCES.values()]
            print(f"| {name} | {momentum} | {' | '.join(cells)} |", flush=True)
    weighted = {f'sizes="{name}"': {"sizes": name} for name in ("latest", "reported")}
    for name, options in {"FedAvg": None, "validation": {}, **weighted}.items():
        print(f"One site reports a million examples, {name}: {measure_cell(FALSE_COUNT, 0.1, options)}")


if __name__ == "__main__":
    main()
