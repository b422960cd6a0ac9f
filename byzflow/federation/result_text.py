"""The last metrics of a run by class and by site, as plain data and as text."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from byzflow.common.metric_names import RECALL, drop_recalls, hides_rare_classes
from byzflow.federation.network.messages import NodeId
from byzflow.federation.round_report import RoundReport
from byzflow.federation.site_metrics import SAMPLES

MIN_TREND_ROUNDS = 10
MIN_LOSS_DECLINE, MIN_SHARE_OF_DECLINE = 0.005, 0.05  # of the loss, and of its decline in all rounds
MAX_RECALLS = 10
"""A line shows at most this many classes: those with the lowest recall."""


def compute_mean_weights(history: Sequence[RoundReport]) -> dict[NodeId, float]:
    """Return each node's mean share of the aggregate, over the rounds that have weights."""
    sums, rounds = defaultdict[NodeId, float](float), sum(bool(report.weights) for report in history)
    for report in history:
        total = sum(report.weights.values())
        for node, weight in report.weights.items():
            sums[node] += weight / total if total else 0.0
    return {node: share / rounds for node, share in sums.items()}


def get_site_results(history: Sequence[RoundReport]) -> dict[str, dict[str, float]]:
    """Return each site's metrics in the last evaluated round and its mean "weight", by its name."""
    last = next((report for report in reversed(history) if report.sites or report.metrics), None)
    if last is None or not last.sites:
        return {}
    weights = compute_mean_weights(history)
    return {
        last.site_name(node): {**last.sites.get(node, {}), **({"weight": weights[node]} if node in weights else {})}
        for node in dict.fromkeys([*last.names, *last.sites])
    }


def format_metric(name: str, value: float) -> str:
    """Return a value with four digits, and a number of samples whole."""
    return f"{value:,.0f}" if name == SAMPLES else f"{value:.4g}"


def format_metrics(metrics: Mapping[str, float]) -> str:
    """Return metrics as one line, of many recalls only the lowest."""
    shown = drop_recalls(metrics) | _select_lowest_recalls(metrics)
    return ", ".join(f"{name} {format_metric(name, value)}" for name, value in shown.items())


def format_recalls(metrics: Mapping[str, float], is_finished: bool = True) -> list[str]:
    """Return a line with the recall of each class, and a hint if a finished training misses rare classes."""
    recalls = _select_lowest_recalls(metrics)
    if not recalls:
        return []
    classes = sum(name.startswith(RECALL) for name in metrics)
    title = "recall by class" if classes == len(recalls) else f"lowest recalls of {classes} classes"
    lines = [f"{title}: " + ", ".join(f'"{name[len(RECALL) :]}" {value:.4g}' for name, value in recalls.items())]
    if is_finished and hides_rare_classes(metrics):
        worst = min(recalls, key=recalls.__getitem__)
        finding = f'the model finds {recalls[worst]:.0%} of class "{worst[len(RECALL) :]}"'
        lines.append(f"{finding}, which accuracy hides: if it is rare, give it more weight by training.class_weights")
    return lines


def describe_unfinished_training(history: Sequence[RoundReport]) -> str:
    """Return a hint if the test loss still fell in the last fifth of the rounds, or else ""."""
    losses = [report.metrics["loss"] for report in history if "loss" in report.metrics]
    if len(losses) < MIN_TREND_ROUNDS:
        return ""
    earlier = min(losses[: -len(losses) // 5])
    if not earlier - losses[-1] > max(MIN_LOSS_DECLINE * earlier, MIN_SHARE_OF_DECLINE * (losses[0] - losses[-1])) > 0:
        return ""
    decline = f"the loss fell by {1 - losses[-1] / earlier:.1%} in the last fifth of the rounds"
    return f"the training has not ended: {decline}; raise federation.rounds"


def list_regression_hints(metrics: Mapping[str, float], has_lr: bool = True) -> list[str]:
    """Return a hint if a regression is worse than a constant, or diverged."""
    if "r2" not in metrics or metrics["r2"] >= 0:
        return []
    step = "try a smaller training.lr, such as a tenth" if has_lr else "check the columns, and the lines of the sites"
    return [f"the model is worse than the mean of the targets (r2 < 0): {step}"]


def format_site_table(sites: Mapping[str, Mapping[str, float]]) -> list[str]:
    """Return the result of `get_site_results` as aligned lines. Recalls are there for up to three classes."""
    names = list(dict.fromkeys(name for metrics in sites.values() for name in metrics))
    recalls = sorted(name for name in names if name.startswith(RECALL))
    names = [name for name in names if name not in (*recalls, "weight")] + recalls * (len(recalls) <= 3)
    names += ["weight"] * any("weight" in metrics for metrics in sites.values())
    rows = [["site", *("test_samples" if name == SAMPLES else name for name in names)]]
    for site, metrics in sites.items():
        rows.append([site, *(format_metric(name, metrics[name]) if name in metrics else "-" for name in names)])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows] if sites else []


def _select_lowest_recalls(metrics: Mapping[str, float]) -> dict[str, float]:
    recalls = {name: value for name, value in metrics.items() if name.startswith(RECALL)}
    names = recalls if len(recalls) <= MAX_RECALLS else sorted(recalls, key=recalls.__getitem__)[:MAX_RECALLS]
    return {name: recalls[name] for name in names}
