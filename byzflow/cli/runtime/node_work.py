"""The work of `byzflow node`."""

import asyncio
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from logging import INFO, WARNING, Logger
from pathlib import Path
from typing import Any

from byzflow.cli import EXIT_INTERRUPTED, EXIT_RETRY
from byzflow.cli.runtime.outputs import check_outputs, describe_failed_training
from byzflow.cli.stdout import print_result
from byzflow.common.dotted_keys import flatten_keys
from byzflow.common.last_evaluations import average_last_evaluations, format_last_evaluations
from byzflow.common.metric_names import drop_recalls
from byzflow.common.text.json_text import json_text
from byzflow.config import build, config, schemas
from byzflow.config.config import Config
from byzflow.config.deployment import deploy, list_earlier_reading, select_own_checkpoint
from byzflow.config.device import describe_choice
from byzflow.config.linear_model import find_coefficients
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import CheckpointError, CutShort, InvalidRun
from byzflow.federation import monitors
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.description_agreement import Agreement
from byzflow.federation.processes.node_process import Follower, NodeProcess, Outcome
from byzflow.federation.processes.process_roles import Server, make_process
from byzflow.federation.round_report import RoundFile, RoundReport, has_failed_with_all_vectors, open_round_files
from byzflow.federation.rounds.aggregation import SOLVER_STATE
from byzflow.learning.linear.coefficients import format_coefficients
from byzflow.peers.network.protocol import OtherReading
from byzflow.registry import auto
from byzflow.verdicts.files import make_verdict
from byzflow.verdicts.verdict import Verdict


async def _run_until_sigterm[Result](process: NodeProcess, work: Coroutine[Any, Any, Result]) -> Result:
    """Run the work of a node. SIGTERM ends it with CutShort: a server after the running round, other nodes at once."""
    running, loop = asyncio.ensure_future(work), asyncio.get_running_loop()
    with suppress(RuntimeError):  # on Windows, and in a thread
        loop.add_signal_handler(signal.SIGTERM, lambda: loop.call_later(process.leave(), running.cancel))
    try:
        return await running
    except asyncio.CancelledError:
        if not process.leaving:
            raise
        raise CutShort("stopped by SIGTERM") from None


def run_node(
    file: str | Path, id: str, overrides: Sequence[str], keys: Path | None, plain: bool, as_json: bool, log: Logger
) -> None:
    node = int(id) if id.isdecimal() else id
    run_config = config.load(file, overrides, note=log.warning)
    with prefix_errors(str(file)):
        graph = schemas.resolve_topology(run_config)
        run_config = select_own_checkpoint(run_config, graph, node)
        deployment = deploy(run_config, graph)
        if node == deployment.run.centre:  # a worker cannot know whether the run resumes
            build.refuse_unused_server_share(run_config, graph)
    _log_choices(run_config, deployment, id, log)
    log_round = _make_round_logger(deployment, as_json, log)
    with ExitStack() as stack:

        def open_sinks() -> None:  # only once the node listens: else the file may belong to a running process
            _open_sinks(process, run_config, stack)

        if run_config.metrics.file is not None:
            with prefix_errors("metrics.file"):
                RoundFile.check(run_config.metrics.file)
        with prefix_errors("metrics.monitors"):
            monitors.check_monitors(run_config.metrics.monitors)
        callbacks: dict[str, Any] = {"say": log.info, "warn": log.warning, "sinks": [log_round], "on_open": open_sinks}
        check_outputs(run_config, partial(deployment.resolve_path, node))
        process = make_process(deployment, node, keys=keys, plain=plain, **callbacks)
        has_checkpoint = process.writes_metrics and deployment.checkpoint.folder is not None
        advice = f"start this node again{' with --resume' if has_checkpoint else ''} to go on"
        try:
            if isinstance(process, Agreement):
                process = asyncio.run(_run_until_sigterm(process, process.make_successor()))
            outcome = asyncio.run(_run_until_sigterm(process, process.run()))
        except OtherReading as refusal:
            earlier = list_earlier_reading(run_config, str(refusal))
            if not earlier:
                raise
            log.info("the server continues a run with other defaults; trying %s", " and ".join(earlier))
            return run_node(file, id, (*overrides, *earlier), keys, plain, as_json, log)
        except KeyboardInterrupt:
            _log_verdict(process, log)
            log.info("interrupted by Ctrl-C; %s", advice)
            sys.exit(EXIT_INTERRUPTED)
        except InvalidRun as error:
            _log_verdict(process, log)
            log.error("%s", error)
            sys.exit(1)
        except (CutShort, CheckpointError) as error:
            _log_verdict(process, log)
            log.error("%s; %s", error, advice)
            sys.exit(EXIT_RETRY)
    if isinstance(process, Follower):
        process.check_training()
    _report_outcome(process, outcome, run_config, as_json, log)
    if failure := describe_failed_training(run_config, process.history):
        log.error("%s", failure)
        sys.exit(1)
    is_server = node == deployment.run.centre
    is_untrained = is_server and sum(bool(report.problem) for report in process.history) == deployment.total
    reports = [report for report in process.history if report.round >= process.done]
    if reports and (is_untrained or all(map(has_failed_with_all_vectors, reports))):
        log.error("no round since this node started gave a result: %s", process.history[-1].problem)
        sys.exit(1)


def _log_choices(run_config: Config, deployment: Deployment, id: str, log: Logger) -> None:
    """Log the device and the aggregator, if byzflow chose them."""
    if choice := describe_choice(run_config):
        log.info("%s", choice)
    if deployment.run.policy.rule and deployment.run.centre in (None, id):  # a worker does not aggregate
        log.info("%s", auto.describe_choice(deployment.operator))


def _make_round_logger(deployment: Deployment, as_json: bool, log: Logger) -> Callable[[Any], None]:
    round_filter = RoundLogFilter(deployment.total, is_asynchronous=bool(deployment.staleness))

    def log_round(report: Any) -> None:
        if as_json:
            print_result(json_text(report.as_dict()))
            return
        if not round_filter.should_log(report):
            return
        names = ", ".join(map(str, report.connected))
        line = report._format_line(f"{len(report.connected)} connected: {names}")
        if len(report.digests) == 1:
            line += f" | all models equal: {next(iter(report.digests))[:12]}"
        log.log(WARNING if report.problem or report.rejected or report.errors else INFO, "%s", line)

    return log_round


def _open_sinks(process: NodeProcess, run_config: Config, stack: ExitStack) -> None:
    if (path := process.resolve_own_path(run_config.metrics.file)) is not None:
        rounds = stack.enter_context(closing(RoundFile(path, extend=True)))
        open_round_files([rounds], process.done, process.history, process.max_unsaved)
        process.sinks = (*process.sinks, rounds)
    if run_config.metrics.monitors and process.writes_metrics:
        settings = dict(flatten_keys(run_config.as_dict()))
        live_monitors = monitors.Monitors(run_config.metrics.monitors, settings, process.done)
        process.sinks = (*process.sinks, stack.enter_context(live_monitors))


def _judge_run(process: NodeProcess) -> Verdict | None:
    return make_verdict(process.history) if process.writes_metrics else None  # a worker sees no other node


def _log_verdict(process: NodeProcess, log: Logger) -> None:
    if verdict := _judge_run(process):
        for line in verdict.lines():
            log.info("%s", line)


def _report_outcome(process: NodeProcess, outcome: Outcome, run_config: Config, as_json: bool, log: Logger) -> None:
    coefficients = None
    if isinstance(process, Server) and process.common.solver is not None:
        solver_state = process.aggregator.state.get(SOLVER_STATE, {})
        arrays = process.model.trained()
        coefficients = find_coefficients(run_config, process.common, arrays, solver_state, process.history)
    mean = average_last_evaluations((report.metrics for report in process.history), run_config.metrics.mean_of_last)
    if as_json:
        result = {"end": True, "rounds": outcome.rounds, "digest": outcome.digest, "metrics": outcome.metrics}
        if mean is not None:
            result["mean_of_last"] = mean
        result["verdict"] = verdict.as_dict() if (verdict := _judge_run(process)) else None
        print_result(json_text(result | ({"coefficients": coefficients} if coefficients else {})))
    else:
        for line in format_coefficients(coefficients, isinstance(process, Server) and process.model.task.regression):
            log.info("%s", line, extra={"is_table": True})
        numbers = "".join(f", {name} {value:.4f}" for name, value in drop_recalls(outcome.metrics).items())
        log.info("done after %d rounds%s; model %s", outcome.rounds, numbers, outcome.digest[:12])
        if mean is not None:
            log.info("%s", format_last_evaluations(mean))
        _log_verdict(process, log)


class RoundLogFilter:
    """Chooses the rounds to log: the first and last, those in which something changed, and one every 10 s."""

    every = 10.0

    def __init__(self, total: int, is_asynchronous: bool = False) -> None:
        self.total = total
        self._is_asynchronous = is_asynchronous
        self._last_state: object = None
        self._last_time = 0.0

    def should_log(self, report: RoundReport) -> bool:
        now = time.monotonic()
        missing = () if self._is_asynchronous else report.missing  # a slow peer comes and goes with each of its steps
        nodes = (report.connected, missing, report.away, *map(frozenset, (report.rejected, report.errors)))
        state = (*nodes, report.problem, len(report.digests) > 1)
        due = state != self._last_state or bool(report.events) or report.round + 1 == self.total
        if due or now - self._last_time >= self.every:
            self._last_state, self._last_time = state, now
            return True
        return False
