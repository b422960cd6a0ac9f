"""The model "linear" in a configuration: the settings that it refuses, and its result."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from byzflow.config.config import REGRESSION_LR, Config, flatten_keys
from byzflow.config.resolved import Resolved
from byzflow.errors import SpecError
from byzflow.federation.federation import Federation
from byzflow.federation.rounds.node_context import call_node
from byzflow.learning.coefficients import Coefficients, compute_coefficients
from byzflow.learning.description.schema import Description
from byzflow.learning.trained_model import read_model_file

UNUSED_KEYS = ("training.", "federation.fraction", "federation.bits", "nodes.sizes", "aggregation.sample_weights")
USED_KEYS = ("training.class_weights", "training.device")


def check_linear_model(resolved: Resolved) -> None:
    """Raise SpecError for settings that the model "linear" would ignore."""
    config, advice = resolved.config, "leave it out, or take model.name = softmax"
    if not resolved.star:
        raise SpecError(f"model.name: linear needs a server, got the topology {resolved.graph}: take star, or softmax")
    defaults = dict(flatten_keys(Config().as_dict()))
    if config.data.task == "regression" and config.training.lr == REGRESSION_LR:
        defaults["training.lr"] = REGRESSION_LR
    for key, value in flatten_keys(config.as_dict()):
        if key.startswith(UNUSED_KEYS) and not key.startswith(USED_KEYS) and value != defaults.get(key):
            raise SpecError(f"{key}: the model linear finds its steps and weights itself, got {value}: {advice}")
    if config.federation.exchange == "updates":
        raise SpecError(f"federation.exchange: the model linear exchanges gradients, got updates: {advice}")
    if resolved.uses_server_data:
        raise SpecError(f"aggregation.aggregator: the model linear cannot use {resolved.aggregator}: {advice}")


def find_coefficients(
    config: Config, description: Description | None, last_arrays: Mapping[str, Tensor]
) -> Coefficients | None:
    """Return the coefficients of the model's file, or else of the last round; None unless the data are a table."""
    if description is None or not description.columns:
        return None
    arrays = last_arrays if config.model.file is None else read_model_file(Path(config.model.file))[0]
    return compute_coefficients(arrays, description)


async def fetch_coefficients(config: Config, federation: Federation) -> Coefficients | None:
    """Return the coefficients of a running federation; None for another model."""
    if (run := federation.state.run).solver is None:
        return None
    member = next(member for member in federation.members.values() if member.is_present and not member.byzantine)
    return find_coefficients(config, run.description, await call_node(member.node, "trained"))
