"""Five processes learn handwritten digits without a server, each in its own training loop. Peer 4 reverses its updates.

    python examples/gossip_peers.py [PORT ...]

They use the ports 9000 to 9004 of this machine, unless you give five others. The digits come from scikit-learn.
"""

import logging
import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import byzflow

ATTACKER = 4


class Site:
    """An ordinary training project, with a fifth of the data and its own seed."""

    def __init__(self, index: int) -> None:
        images, labels = load_digits(return_X_y=True)
        data = TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels))
        train, test = torch.randperm(len(data), generator=torch.Generator().manual_seed(0)).split(1350)
        torch.manual_seed(index)
        self.test = data[test]
        self.loader = DataLoader(TensorDataset(*data[train[index::5]]), 32, shuffle=True)
        self.model = nn.Sequential(nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.2)

    def train_one_epoch(self) -> None:
        for x, y in self.loader:
            self.optimizer.zero_grad()
            nn.functional.cross_entropy(self.model(x), y).backward()
            self.optimizer.step()

    def measure_accuracy(self) -> float:
        x, y = self.test
        return float((self.model.eval()(x).argmax(1) == y).float().mean())


def run_peer(index: int, peers: list[str]) -> None:
    logging.basicConfig(level=logging.WARNING if index == 0 else logging.ERROR, format="log of peer 0: %(message)s")
    torch.set_num_threads(1)
    site = Site(index)
    # Without an attack, this is byzflow.GossipPeer(site.model, peers, index).
    with byzflow.AttackedPeer(site.model, peers, index, "sign_flip(scale=4)", attackers=[ATTACKER]) as peer:
        for _ in range(20):
            site.train_one_epoch()
            peer.mix()
    verdict = byzflow.make_verdict(peer)
    if verdict and index != ATTACKER:
        # One write, so that the lines of different peers do not mix.
        print(f"peer {index}: accuracy {site.measure_accuracy():.0%}, suspects: {verdict.suspects}\n", end="")


if __name__ == "__main__":
    addresses = [f"127.0.0.1:{port}" for port in sys.argv[1:] or range(9000, 9005)]
    torch.multiprocessing.spawn(run_peer, (addresses,), nprocs=len(addresses))
