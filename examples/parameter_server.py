"""Ten workers learn handwritten digits with a parameter server, two of them malicious.

    python examples/parameter_server.py --rounds 60 --attack sign_flip --aggregator median

It compares the mean with a robust aggregator. Every worker runs on its own thread, or with `--backend process` in its
own process.
"""

import argparse
import asyncio

from byzflow import AttackNode, LearnerNode
from byzflow.errors import ByzflowError
from byzflow.federation.round_report import Reports
from byzflow.learning import load, make_model, partition
from byzflow.learning.datasets import Split
from byzflow_compat.byzpy.actors import ByzantineNodeActor, HonestNodeActor
from byzflow_compat.byzpy.runners import ParameterServer, train_with_progress


def worker(split: Split, rows: list[int], seed: int) -> LearnerNode:
    """Return an honest worker with its share of the digits. All workers begin with the same model."""
    model = make_model("mlp", split.shape, split.classes, seed=0)
    data = (split.train_x[rows], split.train_y[rows])
    return LearnerNode(model, data, lr=0.2, momentum=0.9, batch_size=32, seed=seed, test=split)


async def train(aggregator: str, options: argparse.Namespace) -> float:
    """Return the accuracy after the last round."""
    split = load("digits")
    parts = partition("dirichlet", split.train_y, options.honest, alpha=1.0, seed=options.seed)
    honest = [
        await HonestNodeActor.spawn(worker, split, [*map(int, rows)], k, backend=options.backend)
        for k, rows in enumerate(parts)
    ]
    malicious = [
        await ByzantineNodeActor.spawn(AttackNode, options.attack, backend="thread") for _ in range(options.byzantine)
    ]
    async with ParameterServer(
        honest,
        malicious,
        aggregator=aggregator,
        f=0 if aggregator == "mean" else options.byzantine,
        reports=Reports(evaluate_every=10),
        seed=options.seed,
    ) as server:
        told = await train_with_progress(server, options.rounds, eval_interval=10)
    return told[-1][1]["accuracy"]


def main() -> None:
    """Train with the mean, then with a robust aggregator."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=60, help="a multiple of 10")
    parser.add_argument("--honest", type=int, default=8)
    parser.add_argument("--byzantine", type=int, default=2)
    parser.add_argument("--attack", default="sign_flip(scale=4)")
    parser.add_argument("--aggregator", default="auto")
    parser.add_argument("--backend", default="thread", help="of the workers: thread or process")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if options.rounds < 10 or options.rounds % 10:
        parser.error(f"--rounds must be a multiple of 10, got {options.rounds}")
    try:
        for aggregator in ("mean", options.aggregator):
            print(f"{aggregator}: accuracy {asyncio.run(train(aggregator, options)):.3f}")
    except ByzflowError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
