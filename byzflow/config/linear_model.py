"""The model "linear" in a configuration: the settings that it refuses, and its result."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from torch import Tensor

from byzflow.common.dotted_keys import flatten_keys
from byzflow.common.metric_names import select_trimmed
from byzflow.config.config import Config, choose_default_lr
from byzflow.config.resolved import Resolved
from byzflow.errors import SpecError
from byzflow.federation.federation import Federation, get_solver_state
from byzflow.federation.round_report import RoundReport
from byzflow.federation.rounds.node_context import call_node
from byzflow.federation.rounds.schedule import Run
from byzflow.learning.linear.coefficient_marks import estimate_pooled_fit, list_limited_senders, mark_lines
from byzflow.learning.linear.coefficients import (
    EARLY,
    MOVED,
    Coefficients,
    compute_coefficients,
    join_arrays,
    select_lines,
)
from byzflow.learning.linear.linear_rounds import MISSING_LEVELS
from byzflow.learning.linear.missing_levels import name_missing_levels
from byzflow.learning.linear_solver import State
from byzflow.learning.trained_model import read_model_file

UNUSED_KEYS = (
    "training.", "federation.fraction", "federation.bits", "nodes.sizes", "aggregation.sample_weights",
    "data.standardize", "model.init_std",
)  # fmt: skip
USED_KEYS = ("training.class_weights", "training.device")


def check_linear_model(resolved: Resolved) -> None:
    """Raise SpecError for settings that the model "linear" would ignore."""
    config, advice = resolved.config, "remove this key, or use model.name = softmax"
    if not resolved.star:
        raise SpecError(f"model.name: linear needs a server, got the topology {resolved.graph}: use star, or softmax")
    defaults = dict(flatten_keys(Config().as_dict()))
    if config.training.lr == choose_default_lr(config):
        defaults["training.lr"] = config.training.lr
    for key, value in flatten_keys(config.as_dict()):
        if key.startswith(UNUSED_KEYS) and not key.startswith(USED_KEYS) and value != defaults.get(key):
            raise SpecError(f"{key}: the model linear finds its steps and weights itself, got {value}: {advice}")
    if config.federation.exchange == "updates":
        raise SpecError(f"federation.exchange: the model linear exchanges gradients, got updates: {advice}")
    if resolved.uses_server_data:
        raise SpecError(f"aggregation.aggregator: the model linear cannot use {resolved.aggregator}: {advice}")


def find_coefficients(
    config: Config,
    run: Run,
    last_arrays: Mapping[str, Tensor],
    solver_state: State,
    history: Sequence[RoundReport],
) -> Coefficients | None:
    """Return the coefficients of the model's file, or else of the last round; None unless the data are a table."""
    description = run.description
    if run.solver is None or description is None or not description.columns:
        return None
    arrays = last_arrays if config.model.file is None else read_model_file(Path(config.model.file))[0]
    with_missing = name_missing_levels(description, solver_state.get(MISSING_LEVELS, {}))
    kept, last = join_arrays(arrays), join_arrays(last_arrays)
    marks = mark_lines(description, with_missing, kept, last, run.solver, solver_state, _find_test_loss(history))
    coefficients = compute_coefficients(kept, description, with_missing)
    for output in coefficients.values():
        output["marks"] = marks
    senders = list_limited_senders(solver_state)
    if not senders or not {MOVED, EARLY} & {*marks.values()}:
        return coefficients
    names = {str(node): history[-1].site_name(node) for node in run.contributors}
    fit = estimate_pooled_fit(last, solver_state)
    pooled = {} if fit is None else compute_coefficients(fit, description, with_missing)
    for name, output in coefficients.items():
        output["limited"] = [names.get(sender, sender) for sender in senders]
        output["pooled_estimate"] = select_lines(pooled[name], marks) if pooled else {}
    return coefficients


def _find_test_loss(history: Sequence[RoundReport]) -> float | None:
    """Return the last test loss. One wrong cell or site can raise the pooled one, so the sites' median limits it."""
    for report in reversed(history):
        at_sites = [metrics["loss"] for metrics in report.sites.values() if "loss" in metrics]
        losses = [median(at_sites)] if at_sites else []
        if "loss" in (metrics := select_trimmed(report.metrics, report.basis)):
            losses.append(metrics["loss"])
        if losses:
            return min(losses)
    return None


async def fetch_coefficients(config: Config, federation: Federation) -> Coefficients | None:
    """Return the coefficients of a running federation; None for another model."""
    if (run := federation.state.run).solver is None:
        return None
    member = next(member for member in federation.members.values() if member.is_present and not member.byzantine)
    arrays = await call_node(member.node, "trained")
    return find_coefficients(config, run, arrays, get_solver_state(federation), federation.history)
