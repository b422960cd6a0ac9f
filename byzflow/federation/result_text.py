"""The last metrics of a run by class and by site, as plain data and as text."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from byzflow.common.metric_names import RECALL, drop_recalls, select_lowest_recalls
from byzflow.federation.round_report import RoundReport
from byzflow.federation.site_metrics import SAMPLES
from byzflow.peers.network.messages import NodeId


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


def get_kept_results(history: Sequence[RoundReport], kept_round: int | None) -> dict[str, Any] | None:
    """Return the results of the round in the model's file; None for the last. Without its sites, give the last ones."""
    evaluated = {report.round + 1: report for report in history if report.sites or report.metrics}
    if kept_round is None or kept_round == max(evaluated, default=kept_round):
        return None
    kept = evaluated.get(kept_round)
    shown = kept_round if kept and kept.sites else max(evaluated)
    sites = get_site_results([report for report in history if report.round < shown])
    return {"round": kept_round, "metrics": dict(kept.metrics) if kept else {}, "sites_round": shown, "sites": sites}


def format_kept_round(kept: Mapping[str, Any]) -> list[str]:
    """Return the lines above the sites of `get_kept_results`."""
    metrics = format_metrics(kept["metrics"]) or "its overall metrics are not known here"
    line = f"the model's file has round {kept['round']}: {metrics}"
    return [line, f"the sites in round {kept['sites_round']}:"] if kept["sites"] else [line]


def format_metric(name: str, value: float) -> str:
    """Return a value with four digits, and a number of samples whole."""
    return f"{value:,.0f}" if name == SAMPLES else f"{value:.4g}"


def format_metrics(metrics: Mapping[str, float]) -> str:
    """Return metrics as one line, of many recalls only the lowest."""
    shown = drop_recalls(metrics) | select_lowest_recalls(metrics)
    return ", ".join(f"{name} {format_metric(name, value)}" for name, value in shown.items())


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
