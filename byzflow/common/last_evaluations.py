"""The mean of the last evaluations of a run, for `metrics.mean_of_last`."""

from collections.abc import Iterable, Mapping
from typing import Any

from byzflow.common.metric_names import drop_recalls


def average_last_evaluations(rounds: Iterable[Mapping[str, float]], count: int) -> dict[str, Any] | None:
    """Return the "metrics" averaged over the last `count` rounds that have some, and the number of "evaluations".

    Only metrics that all these rounds have count. The result is None if `count` is 1, or no round has metrics.
    """
    last = [metrics for metrics in rounds if metrics][-count:]
    if count == 1 or not last:
        return None
    means = {}
    for name in last[-1]:
        if all(name in metrics for metrics in last):
            means[name] = sum(metrics[name] for metrics in last) / len(last)
    return {"evaluations": len(last), "metrics": means}


def format_last_evaluations(mean: Mapping[str, Any]) -> str:
    """Return a result of `average_last_evaluations` as a line."""
    numbers = ", ".join(f"{name} {value:.4g}" for name, value in drop_recalls(mean["metrics"]).items())
    return f"mean of the last {mean['evaluations']} evaluations: {numbers}"


def compute_trailing_means(values: Mapping[int, float], count: int) -> dict[int, float]:
    """Return for each round the mean of its value and of the `count` - 1 before it, as far as there are any."""
    rounds = sorted(values)
    means = {}
    for end, round in enumerate(rounds, 1):
        window = rounds[max(0, end - count) : end]
        means[round] = sum(values[earlier] for earlier in window) / len(window)
    return means
