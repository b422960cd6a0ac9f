"""The parts of a `Robust` that commands and the older API need. As attributes, they would hide the strategy's own."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from byzflow_flower.robust.claim_guard import ClaimGuard
from byzflow_flower.robust.strategy import Robust
from byzflow_flower.robust.waiting import Sampling


def get_server_loss(strategy: Strategy) -> Callable[[ArrayRecord], Any] | None:
    """Return the `server_loss` of a `Robust`, else None."""
    return strategy._round_aggregator.server_loss if isinstance(strategy, Robust) else None


def get_node_options(strategy: Robust) -> dict[str, Any]:
    return strategy._get_node_options()


def get_claim_guard(strategy: Robust) -> ClaimGuard:
    """Return the guard of a `Robust`."""
    return strategy._wrapped.guard


def share_client_ids(strategy: Robust, clients: Mapping[int, str]) -> None:
    """Let the audits of a `Robust` read the older API's client id of each node from this growing mapping."""
    strategy._trail.client_ids = clients


def get_strategy_attribute(wrapper: Robust, strategy: Any, name: str) -> Any:
    """Return an attribute of the app's strategy, with a warning if it is a step that `wrapper` does not protect."""
    wrapper._wrapped.warn_of_outer_call(strategy, name)
    return getattr(strategy, name)


def check_replies_were_requested(strategy: Robust, step: str, api_step: str, replies: Iterable[Any]) -> None:
    """Raise FederationError for replies to a step that a `Robust` has not configured, in either of Flower's APIs."""
    strategy._round_nodes.check_replies_were_requested(step, api_step, replies)


def wait_for_training(
    strategy: Robust,
    sampling: Sampling,
    list_nodes: Callable[[], Collection[Any]],
    grid: Grid | None = None,
    get_node_id: Callable[[Any], int] = int,
) -> None:
    """Wait until a `Robust` has the nodes for a round of training, in either of Flower's APIs."""
    strategy._make_node_check().wait_for_nodes(sampling, list_nodes, grid, get_node_id)
