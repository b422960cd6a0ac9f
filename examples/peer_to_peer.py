"""Nodes on a graph learn handwritten digits by gossip, without a server. Two of them are malicious.

    python examples/peer_to_peer.py --topology k_regular:6 --attack "alie(z=1.5, negative=false)" --aggregator median

It compares the mean with a robust aggregator.
"""

import argparse
import asyncio

from byzflow import AttackNode, LearnerNode
from byzflow.errors import ByzflowError
from byzflow.federation.round_report import Reports
from byzflow.learning import load, make_model, partition
from byzflow_compat.byzpy.runners import PeerToPeer, train_with_progress


async def train(aggregator: str, options: argparse.Namespace) -> float:
    """Return the median accuracy of the honest nodes after the last round."""
    split = load("digits")
    parts = partition("dirichlet", split.train_y, options.honest, alpha=1.0, seed=options.seed)
    honest = [
        LearnerNode(
            make_model("mlp", split.shape, split.classes, seed=0),
            (split.train_x[rows], split.train_y[rows]),
            lr=0.5,
            batch_size=32,
            seed=k,
            test=split,
        )
        for k, rows in enumerate(parts)
    ]
    malicious = [AttackNode(options.attack) for _ in range(options.byzantine)]
    async with PeerToPeer(
        honest,
        malicious,
        options.topology,
        aggregator,
        f=0 if aggregator == "mean" else options.byzantine,
        reports=Reports(evaluate_every=10),
        seed=options.seed,
    ) as p2p:
        told = await train_with_progress(p2p, options.rounds, eval_interval=10)
    return told[-1][1]["accuracy"]


def main() -> None:
    """Train with the mean, then with a robust aggregator."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=50, help="a multiple of 10")
    parser.add_argument("--honest", type=int, default=8)
    parser.add_argument("--byzantine", type=int, default=2)
    parser.add_argument("--topology", default="k_regular:6", help="full, ring, k_regular:6, torus, ...")
    parser.add_argument("--attack", default="sign_flip(scale=4)")
    parser.add_argument("--aggregator", default="auto")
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
