"""The `server_loss` with which `byzflow try` runs an aggregator that needs one, taken from the user's app."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message

from byzflow.aggregation.participation import resolve_aggregator
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.common.global_rngs import fork_global_rngs
from byzflow.errors import SpecError
from byzflow.registry.auto import names_auto
from byzflow.registry.plugins import AUTO
from byzflow_flower.cli.runs import Plan
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.robust.client_loss import ClientLoss, Validators, draft_evaluation
from byzflow_flower.robust.wrapped.start_call import StartCall

WITHOUT_VALIDATION = "auto had no validation data, so a careful attacker can do more harm than its column shows."
NUM_VALIDATORS = 2


def choose_loss(
    aggregator: str, own_loss: Any, evaluate_fn: Any, find_reported: Callable[[], tuple[Any, str]], plan: Plan
) -> tuple[Any, str]:
    """Return the `server_loss` of a column, or None, and a note on it. `own_loss` is that of the app's `Robust`."""
    is_auto = aggregator == VALIDATED or names_auto(aggregator)
    if aggregator == AUTO and VALIDATED in plan.aggregators:  # or validation would be compared with itself
        own_loss = None
    if isinstance(own_loss, Validators):
        if is_auto:
            return _simulate_validators(aggregator, own_loss.settings, plan.clients)
        own_loss = None
    if aggregator == VALIDATED:
        if own_loss is not None:
            return own_loss, f"{VALIDATED} used the app's server_loss without f, so it tolerates any minority."
        with fork_global_rngs():
            return find_reported()
    can_validate = is_auto and own_loss is not None
    if can_validate or resolve_aggregator(aggregator, plan.f).needs_server_loss:
        loss = AppLoss(aggregator, own_loss, evaluate_fn)
        return loss, loss.describe_source()
    return None, WITHOUT_VALIDATION if is_auto else ""


def find_server_loss(evaluate_fn: Any, model: ArrayRecord) -> tuple[Any, str]:
    """Return the loss that the server reports for the initial model. Raises NoLoss without one."""
    metric = "" if evaluate_fn is None else _find_loss_name(evaluate_fn(0, model.copy()) or {})
    if not metric:
        raise NoLoss("The app evaluates no loss at the server: report one from its evaluate_fn.")
    return (lambda arrays: evaluate_fn(0, arrays)[metric]), AppLoss(VALIDATED, None, evaluate_fn).describe_source()


def find_reported_loss(strategy: Any, call: StartCall, honest: range) -> tuple[Any, str]:
    """Return the loss that the server reports, or else a client. Raises NoLoss without one."""
    model = call.get_argument("initial_arrays")
    with suppress(NoLoss):
        return find_server_loss(call.get_argument("evaluate_fn"), model)
    grid = call.get_argument("grid")
    drafts = draft_evaluation(strategy, 1, model, call.get_argument("evaluate_config") or ConfigRecord(), grid)
    kind, content = next(iter(drafts.values()))
    for reply in filter(Message.has_content, grid.send_and_receive([Message(content, honest[-1], kind)])):
        for metrics in reply.content.metric_records.values():
            if metric := _find_loss_name(metrics):
                return _simulate_validators(VALIDATED, ClientLoss(honest[-NUM_VALIDATORS:], metric), honest.stop)
    raise NoLoss("The app evaluates no loss: report one from its evaluate_fn, or from its clients' evaluation.")


class NoLoss(SpecError):
    """Raised for an app that offers nothing to validate with."""


def _find_loss_name(metrics: Mapping[str, Any]) -> str:
    names = (name for name, value in metrics.items() if not isinstance(value, list))
    return next((name for name in names if "loss" in name.lower()), "")


def _simulate_validators(aggregator: str, loss: ClientLoss, clients: int) -> tuple[ClientLoss, str]:
    """Return the loss for a trial, and a note. The last clients, which are honest, stand for ids of a deployment."""
    if not set(loss.nodes).issubset(range(clients)):
        loss = replace(loss, nodes=range(clients)[-len(loss.nodes) :])
    source = f"the {loss.metric} of partitions {list(loss.nodes)}"
    return loss, f"{aggregator} chose the updates by {source}, assumed to be honest."


@dataclass
class AppLoss:
    """The app's own `server_loss`, or else the loss that its `evaluate_fn` reports. Raises SpecError without both."""

    aggregator: str
    server_loss: Loss | None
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
