"""An aggregator for NVIDIA FLARE that passes each round to a `byzflow.RobustServer`."""

from __future__ import annotations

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

    def accept_model(self, model: FLModel) -> None:
        """Keep a site's update. A whole model counts as no reply."""
        is_update = model.params_type == ParamsType.DIFF
        self._updates[model.meta["client_name"]] = model.params if is_update else None

    def aggregate_model(self) -> FLModel:
        """Return the robust mean of this round's updates."""
        outcome = self._server.aggregate(self._updates)
        self.reset_stats()
        return FLModel(params_type=ParamsType.DIFF, params=outcome.value)

    def reset_stats(self) -> None:
        """Forget this round's updates. The server keeps its evidence on each site."""
        self._updates = {}
