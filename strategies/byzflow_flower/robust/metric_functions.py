"""The app's own metric functions get each client's own values, although the strategy that calls them does not."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from logging import getLogger
from statistics import mode
from typing import Any, TypeVar

logger = getLogger("flwr")  # Flower's own
Item = TypeVar("Item")
MetricFunction = Callable[..., Any]


def is_from_flower(function: object) -> bool:
    return str(getattr(function, "__module__", "")).startswith("flwr.")


@contextmanager
def patch_metric_functions(
    strategies: Iterable[Any], name: str, replace: Callable[[MetricFunction], MetricFunction]
) -> Iterator[None]:
    """Set the attribute `name` of each strategy that has such a function to `replace(function)`, for one step."""
    replaced = [
        (vars(strategy), function, replace(function))
        for strategy in strategies
        if callable(function := vars(strategy).get(name))
    ]
    for attributes, _, replacement in replaced:
        attributes[name] = replacement
    try:
        yield
    finally:
        for attributes, function, replacement in replaced:
            if attributes.get(name) is replacement:  # the strategy may have set another one
                attributes[name] = function


def call_with_fallbacks(
    function: MetricFunction, claimed: Sequence[Item], protected: Sequence[Item], layout: Callable[[Item], Hashable]
) -> Any:
    """Return the function's result for the clients' own values, so that no client can end the run.

    If it raises, it gets the clients with the most common `layout` of names and types, and then the protected values.
    If these lack a value and it raises again, the result is None. Otherwise the error is the function's own.
    """
    try:
        return function(list(claimed))
    except Exception as error:
        problem = f"a metric function of the app raised {error!r:.200} on the clients' metrics"
    layouts = [layout(item) for item in claimed]
    usual_layout = mode(layouts) if layouts else None
    usual = [item for item, item_layout in zip(claimed, layouts, strict=True) if item_layout == usual_layout]
    if len(usual) < len(claimed):
        with suppress(Exception):
            result = function(usual)
            logger.warning("%s, and gets those of the %d clients with the usual names and types", problem, len(usual))
            return result
    logger.warning("%s, and gets their medians", problem)
    try:
        return function(list(protected))
    except Exception:
        if protected and layout(protected[0]) == usual_layout:
            raise
    return None
