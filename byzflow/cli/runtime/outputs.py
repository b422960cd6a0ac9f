"""What `run` and `node` check before and after a training."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from byzflow.checkpoints.run_folder import FEDERATION_FILE
from byzflow.common.files.output_files import check_kind
from byzflow.config.config import Config
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import SpecError
from byzflow.federation.round_report import RoundReport, describe_divergence
from byzflow.federation.runtime.model_writer import DIVERGENCE_STEP
from byzflow.learning.linear_solver import LINEAR


def check_outputs(config: Config, resolve_own_path: Callable[[str], Path | None] = Path) -> None:
    """Raise SpecError if `metrics.file` or `model.file` names a file of the user, or the file of another key."""
    ledger, checkpoint = config.federation.ledger, config.federation.checkpoint
    used = [("data.name", config.data.name), ("federation.checkpoint", checkpoint), ("federation.ledger", ledger)]
    if checkpoint is not None:
        used += [("federation.checkpoint", f"{checkpoint}/{FEDERATION_FILE}")]
    if ledger is not None:
        used += [("federation.ledger", f"{ledger}/{node}.jsonl") for node in ("server", *range(config.nodes.count))]
    for key, name, kind in (
        ("metrics.file", config.metrics.file, "the rounds of a run"),
        ("model.file", config.model.file, "a trained model of byzflow"),
    ):
        if name is not None and (path := resolve_own_path(name)) is not None:
            with prefix_errors(key):
                for other_key, other in used:
                    if other is not None and os.path.realpath(other) == os.path.realpath(path):
                        raise SpecError(f"{path} belongs to {other_key}: use another name")
                check_kind(path, kind)


def describe_failed_training(config: Config, history: Sequence[RoundReport]) -> str:
    """Return the error of a run that has diverged, or "". Under a simulated attack, that is the result.

    With `model.file`, its writer decides, since it may hold a good round.
    """
    if config.model.name == LINEAR:  # its solver has no learning rate, and checks its own steps
        return ""
    evidence = describe_divergence(history)
    if not evidence or config.model.file is not None or any(report.byzantine for report in history):
        return ""
    return f"the model has diverged: {evidence}; {DIVERGENCE_STEP}"
