"""The files of a run, and the data and notes of a command."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from byzflow.cli.stdout import get_stdout
from byzflow.common.files.output_files import check_kind
from byzflow.common.text.terminal import CleanStream, escape_controls
from byzflow.errors import SpecError

if TYPE_CHECKING:
    from byzflow.config.config import Config
    from byzflow.federation.round_report import RoundReport


def check_outputs(config: Config, resolve_own_path: Callable[[str], Path | None] = Path) -> None:
    """Raise SpecError if `metrics.file` or `model.file` names a file of the user, or the file of another key."""
    from byzflow.checkpoints.run_folder import FEDERATION_FILE
    from byzflow.config.typed_file import prefix_errors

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
    from byzflow.federation.round_report import describe_divergence
    from byzflow.federation.runtime.model_writer import DIVERGENCE_STEP
    from byzflow.learning.linear_solver import LINEAR

    if config.model.name == LINEAR:  # its solver has no learning rate, and checks its own steps
        return ""
    evidence = describe_divergence(history)
    if not evidence or config.model.file is not None or any(report.byzantine for report in history):
        return ""
    return f"the model has diverged: {evidence}; {DIVERGENCE_STEP}"


def print_note(text: str) -> None:
    click.echo(f"byzflow: {text}", err=True)


def print_data(text: str) -> None:
    """Print CSV or JSON. A file gets each cell as it is; a pipe may end in a terminal, so it gets controls escaped."""
    is_file = False
    with suppress(OSError):  # a stream without a descriptor
        is_file = stat.S_ISREG(os.fstat(get_stdout().fileno()).st_mode)
    stream = CleanStream(get_stdout()).unfiltered
    click.echo(text if is_file else escape_controls(text), stream, nl=False, color=True)  # else click drops colours
