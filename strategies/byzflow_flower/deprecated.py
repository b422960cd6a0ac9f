"""Methods and run-config keys of earlier releases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzflow.common.deprecation import warn_deprecated, warn_of_attribute


def translate_run_config(run_config: Mapping[str, Any]) -> Mapping[str, Any]:
    if "byzantine-fraction" not in run_config:
        return run_config
    warn_deprecated("byzantine-fraction in a run-config", "fraction")
    return {"fraction": run_config["byzantine-fraction"], **run_config}


class RoundAudit:
    """Old methods of `byzflow_flower.RoundAudit`."""

    def metrics(self) -> dict[str, int | float]:
        """Return all figures by node, with the prefix "robust-"."""
        metrics = warn_of_attribute(self, "metrics()", "totals() or by_node()").by_node()
        return {f"robust-{name}": value for name, value in metrics.items()}
