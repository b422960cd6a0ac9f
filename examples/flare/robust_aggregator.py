"""An aggregator for NVIDIA FLARE that passes each round to a `byzflow.RobustServer`."""

import sys
from collections import defaultdict
from numbers import Real
from typing import Any

from nvflare.app_common.abstract.fl_model import FLModel, MetaKey, ParamsType
from nvflare.app_common.aggregators.model_aggregator import ModelAggregator

import byzflow
from byzflow.aggregation.reported_scores import summarize_scores


class RobustAggregator(ModelAggregator):
    """Aggregates the sites' model differences. FLARE rebuilds it on the server from attributes with these names."""

    def __init__(self, f: int, aggregator: str = "auto", audit_file: str | None = None) -> None:
        super().__init__()
        self.f = f
        self.aggregator = aggregator
        self.audit_file = audit_file
        self._server = byzflow.RobustServer(aggregator, f, audit_file=audit_file)
        self._updates: dict[str, Any] = {}
        self._metrics: dict[str, dict[str, Any]] = {}
        self._steps: dict[str, float] = {}

    def accept_model(self, model: FLModel) -> None:
        """Keep a site's update and metrics. A whole model counts as no reply."""
        is_update = model.params_type == ParamsType.DIFF
        self._updates[model.meta["client_name"]] = model.params if is_update else None
        self._metrics[model.meta["client_name"]] = model.metrics or {}
        steps = model.meta.get(MetaKey.NUM_STEPS_CURRENT_ROUND)
        self._steps[model.meta["client_name"]] = float(steps) if _is_number(steps) else 1.0

    def aggregate_model(self) -> FLModel:
        """Return the robust mean of this round's updates, with the metrics by which FLARE stops and saves a model."""
        outcome = self._server.aggregate(self._updates, start=0)
        metrics = self._summarize_metrics()
        self.reset_stats()
        return FLModel(params_type=ParamsType.DIFF, params=outcome.value, metrics=metrics or None)

    def _summarize_metrics(self) -> dict[str, float]:
        """Return the weighted mean of each metric, and "robust-NAME", which f sites cannot decide."""
        columns: dict[str, dict[str, float]] = defaultdict(dict)
        for site, metrics in self._metrics.items():
            for name, value in metrics.items():
                if _is_number(value) and not name.startswith("robust-"):  # no site may write a trimmed estimate
                    columns[name][site] = float(value)
        summary = {}
        for name, scores in columns.items():
            values = list(scores.values())
            steps = [self._steps[site] for site in scores]
            summary[name] = summarize_scores(values, steps, f=0)
            if len(scores) > 2 * self.f:
                summary[f"robust-{name}"] = summarize_scores(values, steps, self.f)
        return summary

    def reset_stats(self) -> None:
        """Forget this round's updates. The server keeps its evidence on each site."""
        self._updates = {}
        self._metrics = {}
        self._steps = {}


def _is_number(value: Any) -> bool:
    return isinstance(value, Real) and -sys.float_info.max <= value <= sys.float_info.max
