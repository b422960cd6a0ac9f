"""Adapters for old names whose successors take other arguments. Only a program that uses such a name loads this."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from byzflow.errors import SpecError
from byzflow.federation.round_report import flatten_report
from byzflow.transport.hub import Hub
from byzflow_compat.byzpy.runners import ParameterServer, PeerToPeer


def make_parameter_server(*nodes: Any, f: int | None = None, **settings: Any) -> Any:
    """Return ByzPy's `ParameterServer`. It also takes f beside the mean, for which f has no effect."""
    return _make_runner(ParameterServer, nodes, f, settings)


def make_peer_to_peer(*nodes: Any, f: int | None = None, **settings: Any) -> Any:
    """Return ByzPy's `PeerToPeer`. It also takes f beside the mean, for which f has no effect."""
    return _make_runner(PeerToPeer, nodes, f, settings)


def _make_runner(runner: Callable[..., Any], nodes: Sequence[Any], f: int | None, settings: Mapping[str, Any]) -> Any:
    try:
        return runner(*nodes, f=f, **settings)
    except SpecError as error:
        try:
            return runner(*nodes, **settings)
        except SpecError:
            raise error from None


def make_hub(listen: str | None = None, serve: Callable[..., Any] | None = None, **settings: Any) -> Hub:
    """Return a `Hub` whose `serve` takes each link with the greeting of the other side."""
    return Hub(listen, None if serve is None else lambda link: serve(link, link), **settings)


class LogMetrics:
    """Gives the numbers of each round to a function. Use `lambda report: function(metrics_of(report))`."""

    def __init__(self, log_metrics: Callable[[Mapping[str, float]], Any]) -> None:
        self.log_metrics = log_metrics

    def __call__(self, report: Any) -> None:
        self.log_metrics(flatten_report(report))

    def close(self) -> None:
        """Do nothing, as nothing is open."""


def plain_errors() -> None:
    """Do nothing: `Robust` makes errors in Flower's log short by itself."""
