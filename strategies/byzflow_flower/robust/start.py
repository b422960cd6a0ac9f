"""A whole run of `Robust`: in Flower's loop or the wrapped strategy's own, and from a checkpoint if it has one."""

import math
from collections.abc import Callable
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from logging import getLogger
from statistics import mode
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from byzflow.aggregation.rules.choice import DEFAULT_NUM_ROUNDS
from byzflow.aggregation.validation.server_loss import measure_loss
from byzflow.checkpoints.run_folder import RunFolder
from byzflow.errors import FederationError
from byzflow_flower.audit.round_audit import CLIENT_ERROR
from byzflow_flower.robust.log_filter import log_verdict_after
from byzflow_flower.robust.rounds import Wrapper
from byzflow_flower.robust.run import RobustRun
from byzflow_flower.robust.stored.checkpoint import ResumableRun
from byzflow_flower.robust.waits.exchange import bound_waits
from byzflow_flower.robust.waits.stragglers import unwrap_grid
from byzflow_flower.robust.waits.waiting import Sampling
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower
from byzflow_flower.robust.wrapped.start_call import StartCall
from byzflow_flower.robust.wrapped.wrapping import wrap_with_outer_steps


def run_rounds(robust: Wrapper, run: RobustRun, call: StartCall, flower_loop: Callable[..., Result]) -> Result:
    """Run a call of `start`, and log the verdict after it."""
    validators = run.aggregator.validators
    if validators is not None:
        validators.read_start(call)
    rounds = call.get_argument("num_rounds")
    run.rounds = DEFAULT_NUM_ROUNDS if rounds is None else max(1, rounds)
    grid = call.get_argument("grid")
    if rounds is not None and grid is not None:
        run.make_node_check().check_fixed_grid(Sampling(robust.strategy, "train", "nodes"), grid)
    prepare_loop = partial(_prepare_flower_loop, run, knows_rounds=rounds is not None)
    earlier_rounds = len(run.trail.training)
    folder = steps = None
    if run.checkpoint is not None:
        folder = RunFolder(run.checkpoint, getLogger("flwr").warning, keeps_rounds=bool(run.trail.kept_folder))
    lock = nullcontext() if folder is None else folder.lock
    with lock, log_verdict_after(run.trail), call.share_timeout(), closing(run), ExitStack() as stack:
        run.stragglers.watches_run = True
        for argument in (*call.args, *call.kwargs.values()):  # a strategy's own loop may have another name for it
            if argument is grid or isinstance(argument, Grid):
                _attach_grace(run, argument)
                if is_from_flower(getattr(unwrap_grid(argument), "send_and_receive", None)):
                    bound_waits(argument, stack)
        if folder is not None:
            with closing(ResumableRun(robust, run, folder)) as steps:
                run.has_opened_checkpoint = True
                prepare_loop = partial(prepare_loop, steps=steps)
                steps.prepare_call(call)
                result = wrap_with_outer_steps(robust.strategy, steps, prepare_loop).start(*call.args, **call.kwargs)
        elif type(robust.strategy).start is Strategy.start:
            prepare_loop(call)
            result = flower_loop(*call.args, **call.kwargs)
        else:
            result = wrap_with_outer_steps(robust.strategy, robust, prepare_loop).start(*call.args, **call.kwargs)
        if not run.uses_flower_loop:  # it may have called no step at all
            run.wrapped.warn_of_own_loop()
        if _needs_final_loss(run) and (len(run.trail.training) > earlier_rounds or run.trail.restored):
            _record_final_loss(run, result)
        if run.rounds > 1:  # an app that asks for single rounds decides itself when to give up
            _raise_if_untrained(run, run.f)
        if steps is not None:
            steps.finish()
        return result


def _needs_final_loss(run: RobustRun) -> bool:
    """Return whether the aggregator does not know the loss of the final model, and the server can measure it."""
    has_own_data = run.aggregator.server_loss is not None and run.aggregator.validators is None
    return has_own_data and run.uses_flower_loop and run.wrapped.may_change_step


def _record_final_loss(run: RobustRun, result: Result) -> None:
    basis = run.trail.latest.basis
    if "loss" not in basis or not isinstance(result, Result) or not result.arrays:
        return
    try:
        sent_part = ArrayRecord({name: result.arrays[name] for name in run.aggregator.model.record or result.arrays})
        loss = measure_loss(run.aggregator.make_loss_calls(), sent_part)
    except Exception as error:  # the training is done, and only the verdict needs this number
        getLogger("flwr").warning("the validation loss of the final model is unknown: %.200r", error)
        return
    if math.isfinite(loss):
        basis["next_loss"] = loss


def _raise_if_untrained(run: RobustRun, f: int) -> None:
    """Raise FederationError if more than f clients have failed in a round, and no round has taken a step."""
    audits = run.trail.training
    if not audits or audits[0].server_round > 1:  # the rounds before a resume are unknown
        return
    if not all(audit.kept_model or audit.basis.get("is_zero") for audit in audits):
        return
    for audit in audits:
        errors = [entry.reason for entry in audit.rejected if CLIENT_ERROR.match(entry.reason)]
        if len(errors) > f:
            restart = "train again" if run.checkpoint is None else "train again with an empty checkpoint folder"
            raise FederationError(
                f"no round changed the model, and {len(errors)} clients failed in round {audit.server_round}: "
                f"{mode(errors)}. Fix those clients, and {restart}"
            )


def _attach_grace(run: RobustRun, grid: Any) -> None:
    if run.grace is not None and grid is not None:
        is_usable = partial(run.reply_validator.is_usable, run.wrapped.weighted_by_key)
        run.grace.attach(grid, run.stragglers, is_usable, run.uses_flower_loop)


def _prepare_flower_loop(
    run: RobustRun, call: StartCall, knows_rounds: bool, steps: ResumableRun | None = None
) -> None:
    """Change the call that reaches Flower's own loop: record the server's evaluations, and resume a run."""
    run.uses_flower_loop = True
    _attach_grace(run, call.get_argument("grid"))
    if not knows_rounds:
        run.rounds = max(1, call.get_argument("num_rounds"))
    validators = run.aggregator.validators
    if validators is not None:
        validators.read_start(call)
    evaluate = call.get_argument("evaluate_fn")
    if evaluate is not None:
        call.set_argument("evaluate_fn", run.trail.record_results(evaluate))
    if evaluate is not None or steps is not None or _needs_final_loss(run):
        run.trail.last_round = call.get_argument("num_rounds")
    if (should_stop := call.get_argument("should_stop")) is not None:
        call.set_argument("should_stop", partial(_stop_early, run, should_stop, steps))
    if steps is not None:
        steps.prepare_call(call)


def _stop_early(
    run: RobustRun, should_stop: Callable[..., bool], steps: ResumableRun | None, number: int, result: Result
) -> bool:
    """Ask the app whether this round is the last. A checkpoint has no model of the rounds before its own."""
    if (steps is not None and number < steps.finished) or not should_stop(number, result):
        return False
    if steps is not None and number == steps.finished:
        steps.check_stopped_run()
    run.trail.last_round = number
    return True
