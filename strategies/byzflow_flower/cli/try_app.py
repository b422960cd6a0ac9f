"""A user's unchanged Flower app, run with attackers, with and without a robust aggregator."""

import io
import itertools
import math
import os
import random
import re
import shutil
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import Context, Message, MetricRecord, RecordDict, UserConfigValue
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import Result

from byzflow.actors.pool import ActorPoolConfig
from byzflow.aggregation.participation import count_required_participants, resolve_aggregator
from byzflow.attackers.job_attack import check_app_can_poison
from byzflow.common.dotted_keys import flatten_keys
from byzflow.errors import ByzflowError, SpecError, format_error, suggest_names
from byzflow.registry.plugins import AUTO
from byzflow.registry.spec import parse_attack
from byzflow_flower.cli.run_pool import RoundCallback, Run, start_runs
from byzflow_flower.cli.runs import Cell, Outcome, Plan, ProgressListener, silence_flower_log, use_one_thread
from byzflow_flower.cli.try_loss import NoLoss
from byzflow_flower.cli.try_run import PLAIN as PLAIN
from byzflow_flower.cli.try_run import OwnLoop, TrialRun
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.grids.attacked import AttackedGrid, NobodyAttacked, check_attack_happened
from byzflow_flower.mods.poisoning import BACKDOOR, POISON_REQUESTS_READ
from byzflow_flower.robust.results.scores import ROBUST_PREFIX

CREATE_APP = "`byzflow new flower-app my-app` creates one"
MAX_COPIED_BYTES = 500 * 2**20
NEVER_COPIED = ("__pycache__", "venv", "node_modules", "try-out")
SUCCESS_METRIC = "attack_success"
"""The metric in which an app reports how often a backdoor works."""
SETTING_PATTERN = re.compile(r"""\S+?=('[^']*'|"[^"]*"|\S+)""")


@dataclass(frozen=True)
class App:
    """The parts of an app that its pyproject.toml names."""

    name: str
    folder: Path
    server: ServerApp
    client: ClientApp
    config: Mapping[str, UserConfigValue]
    server_file: Path


_Trial = tuple[Cell, Mapping[str, tuple[float, ...]]]
"""The result of one run before a metric is chosen, and each metric by round."""


def load_app(folder: Path, run_config: str = "") -> App:
    """Return an app imported from its folder. `run_config` changes its settings, as with `flwr run`.

    Raises ByzflowError if the folder holds no Flower app, or the app cannot be imported.
    """
    try:
        project = tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8"))
        app_table = project["tool"]["flwr"]["app"]
        components = {name: str(app_table["components"][name]) for name in ("serverapp", "clientapp")}
    except (OSError, ValueError) as error:
        raise ByzflowError(f"{folder} holds no Flower app: {format_error(error)}; {CREATE_APP}") from None
    except KeyError, TypeError:
        reason = "its pyproject.toml has no [tool.flwr.app.components]"
        raise ByzflowError(f"{folder} holds no Flower app: {reason}; {CREATE_APP}") from None
    config = dict(flatten_keys(app_table.get("config", {})))
    for name, value in _parse_run_config(run_config).items():
        if name not in config:
            raise SpecError(f"the app has no setting {name!r}; {suggest_names(name, config)}")
        config[name] = value
    sys.path.insert(0, str(folder.absolute()))
    try:
        server, client = (_import_component(path) for path in components.values())
    except Exception as error:
        raise ByzflowError(f"the app cannot be imported: {format_error(error)}") from error
    title = str(project.get("project", {}).get("name", folder.name))
    server_file = import_module(components["serverapp"].partition(":")[0]).__file__
    return App(title, folder.absolute(), server, client, config, Path(server_file or ""))


def run_trials(
    app: App, plan: Plan, metric: str | None, listener: ProgressListener, workers: ActorPoolConfig | None = None
) -> Outcome:
    """Run the app under each attack, without `Robust` and with each aggregator.

    Without a `metric`, the app's accuracy is used, or else its loss. Raises ByzflowError if the app reports none.
    """
    _check_plan(plan)
    started = time.perf_counter()
    # A worker imports the app by itself: a pickle would lack what the import sets up.
    get_app = (lambda: app) if workers is None else partial(_load_app_on_worker, app.folder, app.config)
    with tempfile.TemporaryDirectory() as scratch:  # a worker that is stopped cannot delete its copy of the app
        runs: dict[str, list[Run[_Trial]]] = {attack: [] for attack in plan.attacks}
        for attack in plan.attacks:
            for aggregator in reversed(plan.aggregators):  # first those that may need more clients than the app samples
                train = partial(_measure_trial, get_app, plan, attack, aggregator, scratch)
                runs[attack].append(Run(attack, aggregator, train))
        with start_runs(list(itertools.chain(*runs.values())), workers, listener) as wait_for_result:
            return _collect_trials(plan, metric, runs, wait_for_result, listener, started)


def _collect_trials(
    plan: Plan,
    metric: str | None,
    runs: Mapping[str, Sequence[Run[_Trial]]],
    wait_for_result: Callable[[Run[_Trial]], _Trial],
    listener: ProgressListener,
    started: float,
) -> Outcome:
    outcome = Outcome(plan, (), 0.0)
    for attack in plan.attacks:
        for run in runs[attack]:
            if run.aggregator not in plan.aggregators:
                continue
            try:
                cell, curves = wait_for_result(run)
            except ByzflowError as error:
                if attack in plan.optional_attacks:
                    plan = plan.drop(attack, str(error))
                    kept = [cell for cell in outcome.cells if cell.attack != attack]
                    outcome = _build_outcome(plan, str(metric), kept, started)
                    break
                if run.aggregator not in plan.optional_aggregators:
                    raise
                if not outcome.cells:
                    plan = plan.drop(run.aggregator, str(error))
                    continue
                cell = Cell(attack, run.aggregator, (math.nan,), (), str(error))
            if not cell.failure:
                metric = _choose_metric(metric, curves)
                poisons = attack != "none" and parse_attack(attack).poisons
                success = curves[SUCCESS_METRIC][-1] if poisons and SUCCESS_METRIC in curves else math.nan
                cell = replace(cell, accuracies=curves[metric], success=success)
            outcome = _build_outcome(plan, str(metric), [*outcome.cells, cell], started)
            listener.on_result(outcome, cell)
    return outcome


def _choose_metric(metric: str | None, curves: Mapping[str, Sequence[float]]) -> str:
    """Return the metric to show. Raises ByzflowError if the app did not report it after a round."""
    if metric is None:
        names = [name for name in curves if not name.startswith(ROBUST_PREFIX)]  # the unprotected app lacks these
        metric = next((name for word in ("acc", "loss") for name in names if word in name.lower()), None)
    if metric is None or metric not in curves:
        raise ByzflowError(_describe_missing_metric(metric, curves))
    if len(curves[metric]) < 2:
        raise ByzflowError("the app trained for no round: set more in its run-config")
    return metric


def _build_outcome(plan: Plan, metric: str, cells: Sequence[Cell], started: float) -> Outcome:
    """Return the results so far, with the metric and the number of rounds that the app has shown."""
    best = max((value for run in cells for value in run.accuracies[1:] if not math.isnan(value)), default=0.0)
    shown_plan = replace(
        plan,
        title=f"{plan.title}: {metric}",
        metric=metric,
        rounds=max(len(run.accuracies) for run in cells) - 1,
        is_accuracy="loss" not in metric and best <= 1,
    )
    return Outcome.from_cells(shown_plan, cells, started)


def _describe_missing_metric(metric: str | None, reported: Iterable[str]) -> str:
    """Return the message for a metric that the app lacks. The metrics that `Robust` adds are not the app's."""
    names = ", ".join(name for name in reported if not name.startswith(ROBUST_PREFIX))
    if not names:
        return (
            "the app reports no metric: pass evaluate_fn to the strategy's start(), "
            "or let the clients evaluate, with fraction_evaluate above 0"
        )
    missing = "no accuracy and no loss: set --metric" if metric is None else f"no metric {metric!r}"
    return f"the app reports {missing}; it has: {names}"


def _check_plan(plan: Plan) -> None:
    """Raise ByzflowError for attacks or aggregators that cannot run, before the app trains for minutes."""
    for attack in plan.attacks:
        if attack != "none":
            check_app_can_poison(parse_attack(attack))
    for aggregator in plan.aggregators[1:]:
        operator = resolve_aggregator(AUTO if aggregator == VALIDATED else aggregator, plan.f)
        needed = count_required_participants(operator, plan.f)
        if plan.clients < needed:
            raise SpecError(f"{operator} needs {needed} clients, got {plan.clients}: pass --clients {needed}")


_load_app_once = cache(load_app)


def _load_app_on_worker(folder: Path, config: Mapping[str, UserConfigValue]) -> App:
    with redirect_stdout(io.StringIO()):  # the command's own import has shown this output
        return replace(_load_app_once(folder), config=config)


def _measure_trial(
    get_app: Callable[[], App], plan: Plan, attack: str, aggregator: str, scratch: str, on_round: RoundCallback
) -> _Trial:
    """Run the app once. An attack that crashes the unprotected app is a result, and any other failure an error."""
    app = get_app()
    try:
        return _run_trial(app, plan, attack, aggregator, scratch, on_round)
    except ByzflowError as error:
        if attack == "none" or aggregator != PLAIN or isinstance(error, NobodyAttacked):
            raise
        return Cell(attack, aggregator, (math.nan,), (), format_error(error.__cause__ or error)), {}


def _run_trial(app: App, plan: Plan, attack: str, aggregator: str, scratch: str, on_round: RoundCallback) -> _Trial:
    random.seed(plan.seed)
    np.random.seed(plan.seed)
    torch.manual_seed(plan.seed)
    client = _RecordingClientApp(app.client)
    run = TrialRun(plan, attack, aggregator, app.server_file, on_round)
    grid = run.make_grid(client, app.config)
    requests_before = POISON_REQUESTS_READ[BACKDOOR]
    context = Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config=dict(app.config))
    with (
        _work_in_copy(app.folder, scratch),
        silence_flower_log(),
        use_one_thread(),
        redirect_stdout(io.StringIO()),
        run.intercept_servers(),
    ):
        try:
            app.server(grid, context)
        except NoLoss, OwnLoop:  # the clients need no evaluation, so its failure is no fault
            raise
        except Exception as error:
            client.raise_if_all_failed()  # without replies, most apps fail too
            if isinstance(error, ByzflowError):
                raise
            if run.result is None:  # what the app does after its training does not matter here
                raise ByzflowError(
                    f"the app fails with {aggregator!r}, attack {attack!r}: {format_error(error)}"
                ) from error
        client.raise_if_all_failed()
    if run.result is None:
        raise OwnLoop
    grid = run.grid
    if isinstance(grid, AttackedGrid) and grid.attack.poisons and POISON_REQUESTS_READ[BACKDOOR] == requests_before:
        raise ByzflowError(
            f"the app's clients train on their own data under {attack!r}: their train function must check "
            "wants_backdoor(message) of byzflow_flower.mods"
        )
    check_attack_happened(grid)
    return Cell(attack, aggregator, (), run.audit, note=run.note, advice=run.advice), _extract_curves(run.result)


class _RecordingClientApp(ClientApp):
    """The app's ClientApp, with the errors that Flower only logs."""

    def __init__(self, app: ClientApp) -> None:
        super().__init__()
        self._app = app
        self._outcomes: dict[str, list[Exception | None]] = {}

    def __call__(self, message: Message, context: Context) -> Message:
        outcomes = self._outcomes.setdefault(message.metadata.message_type, [])
        try:
            reply = self._app(message, context)
        except Exception as error:
            outcomes.append(error)
            raise
        outcomes.append(None)
        return reply

    def raise_if_all_failed(self) -> None:
        """Raise ByzflowError if every message of one type failed."""
        for kind, outcomes in self._outcomes.items():
            errors = [outcome for outcome in outcomes if outcome is not None]
            if len(errors) == len(outcomes):
                raise ByzflowError(f"all clients of the app fail in {kind!r}: {format_error(errors[0])}") from errors[0]


def _extract_curves(result: Result) -> dict[str, tuple[float, ...]]:
    """Return each metric after each round, first those that were measured last. Rounds without a value have NaN.

    If server and clients report the same name, the server's values are used. The metrics of training count only if the
    app evaluates nothing.
    """
    curves: dict[str, tuple[float, ...]] = {}
    evaluated = (result.evaluate_metrics_serverapp, result.evaluate_metrics_clientapp)
    for records in evaluated if any(map(_list_scalar_metrics, evaluated)) else (result.train_metrics_clientapp,):
        for name in _list_scalar_metrics(records):
            values = {key: float(record[name]) for key, record in records.items() if name in record}  # type: ignore[arg-type]
            curves.setdefault(name, tuple(values.get(number, math.nan) for number in range(max(values) + 1)))
    return dict(sorted(curves.items(), key=lambda item: -len(item[1])))


def _list_scalar_metrics(records: Mapping[int, MetricRecord]) -> list[str]:
    return [name for record in records.values() for name, value in record.items() if not isinstance(value, list)]


@contextmanager
def _work_in_copy(folder: Path, scratch: str) -> Iterator[None]:
    """Change to a copy of the app's folder, because apps save their models in the working folder.

    Links lead to the same places. A folder that is too large is not copied, and the app starts in an empty one.
    """
    paths = list[Path]()
    for parent, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(".") and name not in NEVER_COPIED]
        paths += (Path(parent, name) for name in (*folders, *files) if not name.startswith("."))
    is_local = os.path.isdir(scratch)  # a Ray worker may be on another machine
    with tempfile.TemporaryDirectory(dir=scratch if is_local else None) as copy:
        if sum(path.lstat().st_size for path in paths) <= MAX_COPIED_BYTES:
            for path in paths:
                target = Path(copy, path.relative_to(folder))
                with suppress(OSError):  # a file that cannot be read is skipped
                    if path.is_symlink():
                        target.symlink_to(path.resolve())
                    elif path.is_dir():
                        target.mkdir()
                    elif path.is_file():
                        shutil.copy2(path, target)
        with chdir(copy):
            yield


def _import_component(path: str) -> Any:
    module, _, name = path.partition(":")
    return getattr(import_module(module), name)


def _parse_run_config(run_config: str) -> dict[str, Any]:
    """Return the settings of a text or a TOML file, as `flwr run` reads them."""
    try:
        if run_config.endswith(".toml"):
            return dict(flatten_keys(tomllib.loads(Path(run_config).read_text(encoding="utf-8"))))
        if SETTING_PATTERN.sub("", run_config).strip():
            raise ValueError
        return dict(flatten_keys(tomllib.loads("\n".join(match[0] for match in SETTING_PATTERN.finditer(run_config)))))
    except OSError, ValueError:
        expected = "\"key=value key='text'\" or a TOML file"
        raise SpecError(f"--run-config must be {expected}, got {run_config[:100]!r}") from None
