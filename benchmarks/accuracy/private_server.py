"""Accuracy with noise at the server, also under attack: `python -m benchmarks.accuracy.private_server`.

200 clients hold six of scikit-learn's handwritten digits each, and train a linear model for 40 rounds. Half of a
client's digits are random, and half are of one label. The server is `Robust` around Flower's fixed clipping. Epsilon is
the one that Flower's accountant reports, at delta 1e-5. Malicious clients send the longest update against the honest
mean. A cell is the test accuracy in per cent, as the mean of the seeds. The noise has no seed, so the cells
vary from run to run. Needs `flwr[dp]`.
"""

import argparse
import json
from collections.abc import Iterable
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import GaussianPrivacyEvent, NeighboringRelation, PrivacyConfig, RdpAccountant, SamplingMethod
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg
from numpy.typing import NDArray

from byzflow.learning.datasets import digits
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.arrays.npy import encode_array
from byzflow_flower.cli.runs import silence_flower_log, use_one_thread

CLIENTS, ROUNDS, DELTA = 200, 40, 1e-5
LR = 3.0  # of the one local step, per unit of the clipping norm
MALICIOUS_SHARES = (0.0, 0.1, 0.2)


def features(images: Any) -> NDArray[np.float32]:
    """Return centred pixels and a column of ones for the bias."""
    return np.append((images.numpy() - 0.3) * 2, np.ones((len(images), 1), np.float32), axis=1)


class DigitsGrid(LocalGrid):
    """Clients that all train in one array operation. The first `malicious` ones know the honest updates."""

    def __init__(self, seed: int, malicious: int, norm: float) -> None:
        super().__init__(dict.fromkeys(range(CLIENTS), ClientApp()))
        split, rng = digits(), np.random.default_rng(seed)
        labels = split.train_y.numpy()
        half = len(labels) // CLIENTS // 2
        mixed, rest = rng.permutation(len(labels))[: 2 * half * CLIENTS].reshape(2, -1)
        by_label = rest[labels[rest].argsort(kind="stable")]
        rows = rng.permutation(np.hstack([mixed.reshape(CLIENTS, -1), by_label.reshape(CLIENTS, -1)]))
        self.x, self.targets = features(split.train_x)[rows], np.eye(10, dtype=np.float32)[labels[rows]]
        self.malicious, self.norm = malicious, norm

    def _deliver_messages(self, messages: Iterable[Message], timeout: float | None) -> dict[str, Message]:
        """Keep each client's model after one step on all its digits as its reply."""
        messages = list(messages)
        if not messages:
            return {}
        model = messages[0].content.array_records["arrays"]["0"].numpy()
        scores = self.x @ model
        scores = np.exp(scores - scores.max(2, keepdims=True))
        errors = scores / scores.sum(2, keepdims=True) - self.targets
        updates = -LR * self.norm * self.x.transpose(0, 2, 1) @ errors / self.x.shape[1]
        honest = updates[self.malicious :]
        lengths = np.maximum(np.linalg.norm(honest, axis=(1, 2), keepdims=True), self.norm)
        updates[: self.malicious] = -1e6 * (honest / lengths).mean(0)
        sent = {self._assign_message_id(message): message for message in messages}
        for message_id, message in sent.items():
            arrays = ArrayRecord({"0": encode_array(model + updates[message.metadata.dst_node_id])})
            content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})
            self._replies[message_id] = Message(content, reply_to=message)
        return sent


def new_accountant() -> RdpAccountant:
    """Return an accountant that has spent nothing."""
    return RdpAccountant(
        PrivacyConfig(DELTA, CLIENTS, NeighboringRelation.ADD_OR_REMOVE_ONE, SamplingMethod.NO_AMPLIFICATION)
    )


def find_noise_multiplier(epsilon: float) -> float:
    """Return the smallest noise multiplier with which all rounds stay within epsilon."""
    low, high = 0.1, 100.0
    for _ in range(20):
        middle = (low + high) / 2
        exceeds = new_accountant().would_exceed(GaussianPrivacyEvent(middle, CLIENTS, CLIENTS), epsilon, ROUNDS)
        low, high = (middle, high) if exceeds else (low, middle)
    return high


def train(noise_multiplier: float, norm: float, malicious: int, seed: int) -> tuple[float, float]:
    """Return the test accuracy of one run, and its epsilon."""
    private = DifferentialPrivacyServerSideFixedClipping(
        FedAvg(fraction_evaluate=0.0), noise_multiplier, norm, CLIENTS, accountant=new_accountant()
    )
    strategy = Robust(private, f"clipping(c={norm}) | mean", audit=False)
    start = ArrayRecord([np.zeros((65, 10), np.float32)])
    model = strategy.start(DigitsGrid(seed, malicious, norm), start, num_rounds=ROUNDS).arrays["0"].numpy()
    split = digits()
    accuracy = np.mean((features(split.test_x) @ model).argmax(1) == split.test_y.numpy())
    return float(accuracy), strategy.privacy_spent().epsilon


def main() -> None:
    """Print one line for each epsilon."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epsilons", type=float, nargs="+", default=[8, 3])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--clipping-norm", type=float, default=1.0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if not options.json:
        print("| epsilon | noise multiplier | no attack | a tenth attacks | a fifth attacks |\n|---|---|---|---|---|")
    for epsilon in options.epsilons:
        multiplier, accuracies = find_noise_multiplier(epsilon), []
        for share in MALICIOUS_SHARES:
            with silence_flower_log(), use_one_thread():
                malicious = round(share * CLIENTS)
                runs = [train(multiplier, options.clipping_norm, malicious, seed) for seed in range(options.seeds)]
            accuracies.append(100 * float(np.mean([accuracy for accuracy, _ in runs])))
        row = {"epsilon": runs[0][1], "noise_multiplier": multiplier, "accuracies": accuracies}
        cells = [f"{runs[0][1]:.2f}", f"{multiplier:.2f}", *(f"{accuracy:.0f}" for accuracy in accuracies)]
        print(json.dumps(row) if options.json else f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
