"""A whole run of `Robust`: in Flower's loop or the wrapped strategy's own, and from a checkpoint if it has one."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from flwr.serverapp.strategy import Result, Strategy

from byzflow.errors import FederationError
from byzflow_flower.robust import round_settings, saved_state
from byzflow_flower.robust.checkpoint import ResumableRun
from byzflow_flower.robust.log_filter import log_verdict_after
from byzflow_flower.robust.start_call import StartCall
from byzflow_flower.robust.waiting import Sampling
from byzflow_flower.robust.wrapping import wrap_with_outer_steps

if TYPE_CHECKING:
    from byzflow_flower.robust.strategy import Robust


def run_rounds(robust: Robust, call: StartCall, flower_loop: Callable[..., Result]) -> Result:
    """Run a call of `start`, and log the verdict after it."""
    validators = robust._round_aggregator.validators
    if validators is not None:
        validators.read_start(call)
    rounds = call.get_argument("num_rounds")
    robust._rounds = round_settings.DEFAULT_NUM_ROUNDS if rounds is None else max(1, rounds)
    grid = call.get_argument("grid")
    if rounds is not None and grid is not None:
        robust._make_node_check().check_fixed_grid(Sampling(robust.strategy, "train", "nodes"), grid)
    prepare_loop = partial(_prepare_flower_loop, robust, knows_rounds=rounds is not None)
    with log_verdict_after(robust._trail), call.share_timeout():
        if robust._checkpoint is not None:
            result = _start_resumable(robust, robust._checkpoint, call, prepare_loop)
        elif type(robust.strategy).start is Strategy.start:
            prepare_loop(call)
            result = flower_loop(*call.args, **call.kwargs)
        else:
            result = wrap_with_outer_steps(robust.strategy, robust, prepare_loop).start(*call.args, **call.kwargs)
        if not robust._uses_flower_loop:  # it may have called no step at all
            robust._wrapped.warn_of_own_loop()
        return result


def _prepare_flower_loop(robust: Robust, call: StartCall, knows_rounds: bool) -> None:
    """Change the call that reaches Flower's own loop: record the server's evaluations, and resume a run."""
    robust._uses_flower_loop = True
    if not knows_rounds:
        robust._rounds = max(1, call.get_argument("num_rounds"))
    validators = robust._round_aggregator.validators
    if validators is not None:
        validators.read_start(call)
    evaluate = call.get_argument("evaluate_fn")
    if evaluate is not None:
        call.set_argument("evaluate_fn", robust._trail.record_results(evaluate))
    if robust._run is not None:
        robust._run.prepare_call(call)


def _start_resumable(robust: Robust, file: Path, call: StartCall, prepare_loop: Callable[[StartCall], None]) -> Result:
    """Run the wrapped strategy's `start` after the last round in `file`, and save each further round there."""
    if robust._run is not None:
        raise FederationError(f"{file} holds one run: make another Robust, with another folder, for the next one")
    get_notes = partial(saved_state.make_checkpoint_notes, robust) if robust._trail.kept_folder else None
    get_state = partial(saved_state.collect_run_state, robust)
    set_state = partial(saved_state.restore_run_state, robust)
    robust._run = ResumableRun(robust, file, get_state, set_state, robust._noise, get_notes)
    robust._trail.abandoned = robust._run.abandoned
    robust._run.warn_of_readmitted_nodes(robust._trail.set_aside)
    if robust._trail.kept_folder:
        robust._trail.suspect_history = robust._run.suspect_history
    robust._run.prepare_call(call)
    try:
        return wrap_with_outer_steps(robust.strategy, robust._run, prepare_loop).start(*call.args, **call.kwargs)
    finally:
        robust._run.close()
