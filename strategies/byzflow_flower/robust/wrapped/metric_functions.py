"""The calls of the app's code that reports metrics. It gets the clients' values as they came."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from logging import getLogger
from statistics import mode
from typing import Any

from flwr.serverapp.exception import AggregationError, InconsistentMessageReplies

logger = getLogger("flwr")  # Flower's own
MetricFunction = Callable[..., Any]
DATA_ERRORS = (
    *(AggregationError, InconsistentMessageReplies, ArithmeticError, AssertionError, AttributeError),
    *(EOFError, LookupError, NameError, StopIteration, TypeError, ValueError),
)
"""The errors that a client's value can cause. An app may raise any other to stop its run."""


def is_from_flower(function: object) -> bool:
    return str(getattr(function, "__module__", "")).startswith("flwr.")


@contextmanager
def patch_metric_functions(strategies: Iterable[Any], name: str, stand_in: MetricFunction) -> Iterator[None]:
    """For one step, let each strategy call `stand_in(function, ...)` in place of its function `name`, if it has one."""
    replaced = [
        (vars(strategy), function, partial(stand_in, function))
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


def call_with_fallbacks[Item](
    function: MetricFunction,
    sent: Sequence[Item],
    list_medians: Callable[[], Sequence[Item]],
    layout: Callable[[Item], Hashable],
) -> Any:
    """Return the function's result for what the clients have sent, so that no client can end the run.

    After one of DATA_ERRORS, it gets the clients with the most common `layout` of names and types. If that fails too,
    the result is {}. An error that the medians cause as well is the function's own, and is raised.
    """
    layouts = [layout(item) for item in sent]
    usual_layout = mode(layouts) if layouts else None
    usual = [item for item, item_layout in zip(sent, layouts, strict=True) if item_layout == usual_layout]
    # torch raises RuntimeError for an unusual length, but so does an app that stops its run.
    errors = (*DATA_ERRORS, RuntimeError) if len(usual) < len(sent) else DATA_ERRORS
    try:
        return function(list(sent))
    except errors as error:
        problem = f"the app's code raised {error!r:.200} on the clients' metrics"
    if len(usual) < len(sent):
        with suppress(*DATA_ERRORS):
            result = function(usual)
            logger.warning("%s, and gets those of the %d clients with the usual names and types", problem, len(usual))
            return result
    medians = list(list_medians())
    if medians and layout(medians[0]) == usual_layout:  # else they lack a value
        function(medians)
    logger.warning('%s, so this round has only the metrics "robust-NAME"', problem)
    return {}
