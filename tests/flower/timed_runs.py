"""Runs on a simulated clock, in which clients train for 20 seconds and evaluate for 3."""

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, Result

from benchmarks.accuracy.clock_grid import ClockGrid

USUAL_S = {"train": 20, "evaluate": 3}
ROUND_S = 23
TIMEOUT_S = 100


class OwnLoop(FedAvg):
    def start(self, driver, arrays, rounds, timeout):
        assert isinstance(driver, ClockGrid)
        for number in range(1, rounds + 1):
            replies = self.exchange(driver, self.configure_train(number, arrays, ConfigRecord(), driver), timeout)
            arrays, _ = self.aggregate_train(number, replies)
        return Result(arrays)

    def exchange(self, grid, messages, timeout):
        return grid.send_and_receive(messages, timeout=timeout)


class OuterWrapper(FedAvg):
    def __init__(self, strategy):
        super().__init__()
        for name in "configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate":
            setattr(self, name, getattr(strategy, name))


class DecodingGrid(ClockGrid):
    """Stands for a grid that works on messages in `send_and_receive` alone."""

    def send_and_receive(self, messages, *, timeout=None):
        return super().send_and_receive(messages, timeout=timeout)


def answer_honestly(message):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    content = RecordDict(
        {"metrics": MetricRecord({"num-examples": 10, "eval_loss": float(np.sum((weights - 1) ** 2))})}
    )
    if message.metadata.message_type == "train":
        content["arrays"] = ArrayRecord([weights + 0.1 * (1 + 0.001 * message.metadata.dst_node_id - weights)])
    return Message(content, reply_to=message)


def make_clock_grid(special=None, count=5, answer=answer_honestly, kind=ClockGrid):
    """Return nodes 10, 11, and so on. `special` has a node's seconds of training, or a function of type and time."""

    def choose_seconds(message, now):
        step = message.metadata.message_type
        seconds = (special or {}).get(message.metadata.dst_node_id, USUAL_S["train"])
        if callable(seconds):
            return seconds(step, now)
        return seconds if step == "train" else USUAL_S[step]

    return kind(range(10, 10 + count), choose_seconds, answer)


def lose_until(end):
    """Return the times of a node that is restarted then."""
    return lambda step, now: None if now < end else USUAL_S[step]


def run_on_clock(strategy, grid, rounds=6, through=None, **options):
    """Return the final model. `through` is a grid around `grid`."""
    with grid.share_clock():
        result = strategy.start(through or grid, ArrayRecord([np.zeros(4)]), rounds, **{"timeout": TIMEOUT_S} | options)
    return result.arrays.to_numpy_ndarrays()[0]


def count_updates(strategy):
    return [len(audit.weights) for audit in strategy.audit]
