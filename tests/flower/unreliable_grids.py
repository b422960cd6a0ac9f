"""Grids that lose replies, stop in a round, or change their number of nodes."""

from typing import Any

import pytest
from flwr.serverapp.strategy import Strategy

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow_flower import LocalGrid
from tests.flower.federation import make_client, make_grid, make_initial_model


class GridWithLostReplies(SendingGrid):
    """A grid on which the replies of some nodes never arrive."""

    def __init__(self, inside, lost):
        super().__init__(inside._apps)
        self.inside, self.lost = inside, lost

    def send_and_receive(self, messages, *, timeout=None):
        replies = self.inside.send_and_receive(messages, timeout=timeout)
        return [reply for reply in replies if reply.metadata.src_node_id not in self.lost]

    def get_node_ids(self):
        return self.inside.get_node_ids()


class SuperLinkStopped(Exception):
    """The SuperLink stopped."""


class StoppingGrid(SendingGrid):
    """A grid whose SuperLink stops at a round."""

    def __init__(self, whole: LocalGrid, at: int) -> None:
        self.__dict__.update(whole.__dict__)
        self.at = at

    def send_and_receive(self, messages: Any, *, timeout: float | None = None) -> Any:
        messages = list(messages)
        if any(message.content["config"]["server-round"] == self.at for message in messages):
            raise SuperLinkStopped
        return super().send_and_receive(messages, timeout=timeout)


def train_until_interrupted(strategy: Strategy, at: int, rounds: int = 5, **options: Any) -> None:
    with pytest.raises(SuperLinkStopped):
        strategy.start(
            StoppingGrid(make_grid(), at), options.pop("arrays", make_initial_model()), num_rounds=rounds, **options
        )


def make_variable_size_grid(count, name="OwnGrid", module=__name__):
    """A grid of 20 nodes, of which `count()` are connected."""
    members = {"get_node_ids": lambda self: list(range(min(20, int(count())))), "__module__": module}
    return type(name, (LocalGrid,), members)(dict.fromkeys(range(20), make_client()))


def make_deployment_grid(count):
    return make_variable_size_grid(count, "HttpGrid", "flwr.superlink.grid")
