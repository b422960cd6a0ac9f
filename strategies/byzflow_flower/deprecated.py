"""Methods and run-config keys of earlier releases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzflow.common.deprecation import warn_deprecated, warn_of_attribute

PICKLED_PARTS = "_round_nodes", "_round_aggregator", "_wrapped", "_trail", "_checkpoint", "_rounds", "_uses_flower_loop"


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


def read_pickled_options(state: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a `Robust` that version 0.1 pickled, except for those that create files."""
    options = {name: state[name] for name in ("examples_cap", "buffers", "buffer_names", "trained")}
    options |= {"aggregator" if name == "spec" else name: value for name, value in vars(state["rule"]).items()}
    options["exclude_after"] = state["_trail"]._exclude_after
    return options | {"audit": state.get("_audits", True), "server_update": state.get("_server_update")}


def restore_pickled_run(run: Any, state: dict[str, Any]) -> None:
    """Give a new run the audits and the files of a `Robust` that version 0.1 pickled."""
    old, trail = state["_trail"], run.trail
    trail.training, trail.evaluation, trail._file = old.training, old.evaluation, old._file
    trail.reputation = old.standing if hasattr(old, "standing") else old.reputation
    run.checkpoint = state.get("_checkpoint")
