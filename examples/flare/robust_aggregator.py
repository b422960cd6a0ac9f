"""An aggregator for NVIDIA FLARE that passes each round to a `byzflow.RobustServer`."""

from __future__ import annotations

import math
from collections import defaultdict
from numbers import Real
from statistics import median
from typing import Any

from nvflare.app_common.abstract.fl_model import FLModel, ParamsType
from nvflare.app_common.aggregators.model_aggregator import ModelAggregator

import byzflow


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

    def accept_model(self, model: FLModel) -> None:
        """Keep a site's update and metrics. A whole model counts as no reply."""
        is_update = model.params_type == ParamsType.DIFF
        self._updates[model.meta["client_name"]] = model.params if is_update else None
        self._metrics[model.meta["client_name"]] = model.metrics or {}

    def aggregate_model(self) -> FLModel:
        """Return the robust mean of this round's updates, with the metrics by which FLARE stops and saves a model."""
        outcome = self._server.aggregate(self._updates)
        metrics = self._compute_medians()
        self.reset_stats()
        return FLModel(params_type=ParamsType.DIFF, params=outcome.value, metrics=metrics or None)

    def _compute_medians(self) -> dict[str, float]:
        """Return each metric that more than 2f sites report, so that f of them cannot decide it."""
        columns = defaultdict(list)
        for metrics in self._metrics.values():
            for name, value in metrics.items():
                if isinstance(value, Real) and abs(value) < math.inf:
                    columns[name].append(value)
        return {name: median(values) for name, values in columns.items() if len(values) > 2 * self.f}

    def reset_stats(self) -> None:
        """Forget this round's updates. The server keeps its evidence on each site."""
        self._updates = {}
        self._metrics = {}
