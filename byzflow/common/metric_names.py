"""The names of metrics, and the direction in which each gets better. This file imports no torch."""

import math
from collections.abc import Iterable, Mapping
from statistics import median

RECALL = "recall/"
"""The prefix of the recall of one class, as in "recall/ill"."""
SITE = "site/"
"""The prefix of a metric on the test data of one site, as in "site/cleveland/auc"."""
ROBUST = "robust/"
"""The prefix of the trimmed estimate of a metric that a federation pools over its sites, as in "robust/auc"."""
SHARES = ("accuracy", "balanced_accuracy", "auc", "attack_success")
IMBALANCE_GAP = 0.1
"""Accuracy misleads if the balanced accuracy is lower by more than this."""
MAX_RECALLS = 10
"""A line shows at most this many classes: those with the lowest recall."""


def get_base_name(name: str) -> str:
    """Return a metric's name without its site or class: "auc" for "site/a/auc", and "recall" for "recall/ill"."""
    name = name.removeprefix(ROBUST)
    if name.startswith(RECALL) or (name.startswith(SITE) and f"/{RECALL}" in name):
        return "recall"
    return name.rpartition("/")[2] if name.startswith(SITE) else name


def add_site_prefix(site: str, metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics of a site under names such as "site/cleveland/auc"."""
    return {f"{SITE}{site}/{name}": value for name, value in metrics.items()}


def drop_recalls(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics that fit into one line: all except those of single classes."""
    return {name: value for name, value in metrics.items() if not name.startswith((RECALL, ROBUST + RECALL))}


def select_trimmed(metrics: Mapping[str, float], basis: Mapping[str, object]) -> dict[str, float]:
    """Return the metrics by which byzflow chooses: each trimmed estimate, under the plain name.

    If the `basis` of the round says that the plain metrics are self-reported, none counts without such an estimate.
    """
    trimmed = {name.removeprefix(ROBUST): value for name, value in metrics.items() if name.startswith(ROBUST)}
    if basis.get("has_claimed_metrics"):
        return trimmed
    return {name: value for name, value in metrics.items() if not name.startswith(ROBUST)} | trimmed


def hides_rare_classes(metrics: Mapping[str, float]) -> bool:
    """Return whether the accuracy is high only because frequent classes are predicted well."""
    return metrics.get("accuracy", math.nan) - metrics.get("balanced_accuracy", math.nan) > IMBALANCE_GAP


def is_unit_interval_metric(name: str) -> bool:
    """Return whether a metric lies between 0 and 1."""
    return get_base_name(name) in (*SHARES, "recall")


def is_higher_better(name: str) -> bool:
    """Return whether a higher value is better. For unknown metrics, a lower one is."""
    return get_base_name(name) in ("accuracy", "balanced_accuracy", "auc", "recall", "r2", "validation")


def compute_sort_key(name: str, value: float) -> float:
    """Return a key that sorts the values of a metric from the worst to the best. NaN is the worst."""
    return -math.inf if math.isnan(value) else value if is_higher_better(name) else -value


def compute_metric_median(name: str, values: Iterable[float]) -> float:
    """Return the median of a metric's values, among which NaN counts as the worst."""
    values = list(values)
    if not any(map(math.isnan, values)):
        return median(values)
    values.sort(key=lambda value: compute_sort_key(name, value))
    return (values[(len(values) - 1) // 2] + values[len(values) // 2]) / 2


def select_lowest_recalls(metrics: Mapping[str, float]) -> dict[str, float]:
    recalls = {name: value for name, value in metrics.items() if name.startswith(RECALL)}
    names = recalls if len(recalls) <= MAX_RECALLS else sorted(recalls, key=recalls.__getitem__)[:MAX_RECALLS]
    return {name: recalls[name] for name in names}


def format_recalls(metrics: Mapping[str, float]) -> list[str]:
    """Return a line with the recall of each class, if there are any."""
    recalls = select_lowest_recalls(metrics)
    if not recalls:
        return []
    classes = sum(name.startswith(RECALL) for name in metrics)
    title = "recall by class" if classes == len(recalls) else f"lowest recalls of {classes} classes"
    return [f"{title}: " + ", ".join(f'"{name[len(RECALL) :]}" {value:.4g}' for name, value in recalls.items())]
