"""The `server_loss` with which `byzflow try` runs an aggregator that needs one, taken from the user's app."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from flwr.app import ArrayRecord

from byzflow.errors import SpecError
from byzflow_flower.robust.client_loss import ClientLoss
from byzflow_flower.robust.update_loss import ServerLoss

WITHOUT_VALIDATION = (
    "auto had no validation data, so a careful attacker can do more harm than this table shows. Give Robust a "
    "server_loss on about 200 samples, or a ClientLoss, and try again."
)


def simulate_validators(loss: ClientLoss, clients: int) -> tuple[ClientLoss, str]:
    """Return the loss for a trial, and a note. The last clients, which are honest, stand for ids of a deployment."""
    if not set(loss.nodes).issubset(range(clients)):
        loss = replace(loss, nodes=range(clients)[-len(loss.nodes) :])
    return loss, f"auto chose the updates by the {loss.metric} of partitions {list(loss.nodes)}, assumed to be honest."


@dataclass
class AppLoss:
    """The app's own `server_loss`, or else the loss that its `evaluate_fn` reports. Raises SpecError without both."""

    aggregator: str
    server_loss: ServerLoss | None
    evaluate_fn: Callable[[int, ArrayRecord], Any] | None
    server_round: int = 1
    """The round that is running, which `evaluate_fn` gets."""

    def __post_init__(self) -> None:
        if self.server_loss is None and self.evaluate_fn is None:
            raise SpecError(
                f"{self.aggregator} needs the loss of a model on the server's data, and the app has none: pass "
                "evaluate_fn to the strategy's start(), or server_loss to Robust"
            )

    def __call__(self, arrays: ArrayRecord) -> Any:
        """Return the loss, or else minus the accuracy. Raises SpecError if `evaluate_fn` reports neither."""
        if self.server_loss is not None:
            return self.server_loss(arrays)
        assert self.evaluate_fn is not None
        metrics = self.evaluate_fn(self.server_round, arrays) or {}
        for word, sign in (("loss", 1), ("acc", -1)):
            for name, value in metrics.items():
                if word in name.lower() and not isinstance(value, list):
                    return sign * value
        raise SpecError(
            f"{self.aggregator} needs a loss or an accuracy in every round, and the app's evaluate_fn reports "
            f"{', '.join(metrics) or 'nothing'} in round {self.server_round}: report one, or pass server_loss to Robust"
        )

    def describe_source(self) -> str:
        """Return a note on the samples that chose the updates."""
        if self.server_loss is not None:
            return (
                f"{self.aggregator} chose the updates by the app's server_loss. Its results are too good if the app "
                "evaluates on the same samples."
            )
        return (
            f"{self.aggregator} chose the updates by the app's evaluate_fn. The same samples choose and score, so its "
            "results are too good. For a fair test, give Robust a server_loss on other samples."
        )
