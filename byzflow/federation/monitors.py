"""Programs in which people watch runs: Prometheus, TensorBoard and MLflow. Each needs its own package."""

import os
import re
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from importlib.util import find_spec
from logging import getLogger
from threading import Event, Thread
from typing import Any, Literal, NamedTuple, Self

from byzflow.checkpoints.outputs import EVENTS_SUFFIX
from byzflow.errors import CutShort, SpecError, format_error, suggest_names
from byzflow.federation.round_report import RoundReport, flatten_report
from byzflow.peers.links import TRAFFIC

log = getLogger("byzflow")
MAX_QUEUED_ROUNDS = 50_000
MAX_METRICS_PER_BATCH = 1000  # MLflow's limit
MAX_NAME_CHARS, MAX_PARAM_CHARS = 240, 500  # each version of MLflow takes so many
CONNECT_TIMEOUT_S = 10.0
OPEN_TIMEOUT_S = 120.0  # includes the import of a package, and the creation of a database
STALL_TIMEOUT_S = 30.0
DEFAULT_HOST = "127.0.0.1"
Status = Literal["FINISHED", "FAILED", "KILLED"]
"""How a run ended, in MLflow's words."""


class RoundMetrics(NamedTuple):
    """The metrics of one round, with its number from 1 and the Unix time at which it ended."""

    step: int
    time: float
    values: Mapping[str, float]


class Monitor(ABC):
    """A destination that shows the metrics of each round. All methods of an instance run in one thread."""

    package: str
    """The package that it needs, as pip names it."""
    module: str

    @classmethod
    @abstractmethod
    def check(cls, target: str) -> None:
        """Raise SpecError for an invalid target: a port, a folder or a URI."""

    @abstractmethod
    def __init__(self, target: str, settings: Mapping[str, Any], done: int) -> None:
        """Open it for a run with these settings, of which `done` rounds are over."""

    @abstractmethod
    def write(self, rounds: Sequence[RoundMetrics]) -> None:
        """Show the metrics of these rounds."""

    @abstractmethod
    def close(self, status: Status) -> None:
        """Close it."""


class _ValidNames(dict[str, str]):
    """Maps names to those that a monitor accepts. Names of classes and sites hold any text, and must stay distinct."""

    def __init__(self, clean: Callable[[str], str]) -> None:
        self._clean, self._taken = clean, set[str]()

    def __missing__(self, name: str) -> str:
        valid = stem = self._clean(name[:MAX_NAME_CHARS])
        number = 1
        while valid in self._taken:
            number += 1
            valid = f"{stem}_{number}"
        self._taken.add(valid)
        self[name] = valid
        return valid


class _Prometheus(Monitor):
    """Pages for Prometheus at http://HOST:PORT/metrics."""

    package, module = "prometheus-client", "prometheus_client"

    @classmethod
    def check(cls, target: str) -> None:
        if not 0 < _parse_port(target) < 65536:
            raise SpecError(f"prometheus:{target} needs a port, such as prometheus:9464 or prometheus:0.0.0.0:9464")

    def __init__(self, target: str, settings: Mapping[str, Any], done: int) -> None:
        from prometheus_client import CollectorRegistry, start_http_server

        self._registry, self._metrics = CollectorRegistry(), dict[str, Any]()
        self._names = _ValidNames(lambda name: f"byzflow_{re.sub(r'[^a-zA-Z0-9_]', '_', name)}")
        try:
            host = target.rpartition(":")[0].strip("[]") or DEFAULT_HOST
            self._server, self._thread = start_http_server(_parse_port(target), host, self._registry)
        except OSError as error:
            raise SpecError(f"prometheus:{target}: {error.strerror or error}: use another port") from None

    def write(self, rounds: Sequence[RoundMetrics]) -> None:
        from prometheus_client import Counter, Gauge

        for name, value in (item for round in rounds for item in round.values.items()):
            if name not in self._metrics:
                kind, meaning = Counter if name in TRAFFIC else Gauge, METRIC_HELP.get(name, f"{name} on the test data")
                self._metrics[name] = kind(self._names[name], meaning, registry=self._registry)
            metric = self._metrics[name]
            metric.inc(value) if name in TRAFFIC else metric.set(value)

    def close(self, status: Status) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _TensorBoard(Monitor):
    """A folder of TensorBoard."""

    package, module = "tensorboard", "tensorboard"

    @classmethod
    def check(cls, target: str) -> None:
        if not target:
            raise SpecError("tensorboard: needs a folder, such as tensorboard:runs/first")

    def __init__(self, target: str, settings: Mapping[str, Any], done: int) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._writer: Any = SummaryWriter(target, purge_step=done + 1 if done else None, filename_suffix=EVENTS_SUFFIX)

    def write(self, rounds: Sequence[RoundMetrics]) -> None:
        for round in rounds:
            for name, value in round.values.items():
                self._writer.add_scalar(name, value, round.step, round.time)
        self._writer.flush()

    def close(self, status: Status) -> None:
        self._writer.close()


class _MLflow(Monitor):
    """A run of MLflow, at this tracking URI, or at the one that MLFLOW_TRACKING_URI names."""

    package, module = "mlflow", "mlflow"

    @classmethod
    def check(cls, target: str) -> None:
        """Accept any target: MLflow has many kinds."""

    def __init__(self, target: str, settings: Mapping[str, Any], done: int) -> None:
        import mlflow

        os.environ.setdefault("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true")  # it would stand among lines of JSON
        if target:
            mlflow.set_tracking_uri(target)
        _check_reachable(mlflow.get_tracking_uri())
        self._client, self._names = mlflow.MlflowClient(), _ValidNames(_sanitize_mlflow_name)
        run = mlflow.start_run()  # it reads MLFLOW_EXPERIMENT_NAME and MLFLOW_RUN_ID
        self._run_id, keys = run.info.run_id, _ValidNames(_sanitize_mlflow_name)
        params = {keys[name]: str(value)[:MAX_PARAM_CHARS] for name, value in settings.items()}
        try:  # MLflow refuses another value for a parameter of a run that continues
            mlflow.log_params({name: value for name, value in params.items() if name not in run.data.params})
        except Exception:
            self.close("FAILED")
            raise

    def write(self, rounds: Sequence[RoundMetrics]) -> None:
        from mlflow.entities import Metric

        metrics = [
            Metric(self._names[name], float(value), int(round.time * 1000), round.step)
            for round in rounds
            for name, value in round.values.items()
        ]
        for start in range(0, len(metrics), MAX_METRICS_PER_BATCH):
            self._client.log_batch(self._run_id, metrics[start : start + MAX_METRICS_PER_BATCH])

    def close(self, status: Status) -> None:
        import mlflow

        mlflow.end_run(status)


def _sanitize_mlflow_name(name: str) -> str:
    """Return a name that MLflow accepts. It must also be a relative path in normal form."""
    parts = re.sub(r"[^/\w.\- ]", "_", name).split("/")
    return "/".join(re.sub(r"^(\.|$)", "_", part) for part in parts)


def _check_reachable(uri: str) -> None:
    """Raise SpecError if no server answers at a tracking URI. MLflow's own client would retry for four minutes."""
    if not uri.startswith(("http://", "https://")):
        return
    import requests  # type: ignore[import-untyped, unused-ignore]  # MLflow's own way, with the same proxies

    try:
        with suppress(requests.exceptions.SSLError):  # MLflow has its own settings for certificates
            requests.get(f"{uri.rstrip('/')}/health", timeout=CONNECT_TIMEOUT_S, allow_redirects=False).close()
    except requests.ConnectionError, requests.Timeout:
        address = re.sub(r"//[^/]*@", "//", uri)
        raise SpecError(
            f"no MLflow server answers at {address}: start it, or correct the address in metrics.monitors"
        ) from None


KINDS: Mapping[str, type[Monitor]] = {"prometheus": _Prometheus, "tensorboard": _TensorBoard, "mlflow": _MLflow}
METRIC_HELP = {
    "round": "rounds that are done",
    "seconds": "seconds that the last round took",
    "connected": "nodes that took part in the last round",
    "rejected": "nodes whose vectors were rejected in the last round",
    "missing": "nodes whose vectors did not arrive in the last round",
    "errors": "nodes whose own code failed in the last round",
    "received_bytes": "bytes from other nodes",
    "sent_bytes": "bytes to other nodes",
}


def check_monitors(specs: Iterable[str]) -> None:
    """Raise SpecError for monitors that cannot work: unknown, without a target, or without their package."""
    kinds = []
    for spec in specs:
        kind, _, target = spec.partition(":")
        if kind not in KINDS:
            raise SpecError(f"there is no monitor {kind!r}: {suggest_names(kind, KINDS)}")
        KINDS[kind].check(target)
        if find_spec(KINDS[kind].module) is None:
            raise SpecError(f"{spec} needs {KINDS[kind].package}: pip install {KINDS[kind].package}")
        kinds.append(kind)
    if kinds.count("mlflow") > 1:
        raise SpecError(f"a run can have one mlflow monitor, got {kinds.count('mlflow')}: keep one")


class _MonitorThread(Thread):
    """Opens one monitor, writes the queued rounds to it in batches, and closes it."""

    def __init__(self, spec: str, settings: Mapping[str, Any], done: int) -> None:
        super().__init__(name=f"byzflow monitor {spec.partition(':')[0]}", daemon=True)
        self._spec, self._settings, self._done = spec, settings, done
        self._label = re.sub(r"//[^/]*@", "//", spec)  # without a password
        self._queue, self._wake, self._opened = deque[RoundMetrics](), Event(), Future[None]()
        self._status: Status | None = None
        self._batches, self._warned = 0, False

    def wait_until_open(self) -> None:
        """Raise SpecError if the monitor cannot be opened in time."""
        if not wait([self._opened], OPEN_TIMEOUT_S).done:
            raise SpecError(f"{self._label} did not open within {OPEN_TIMEOUT_S:g} s: check it, or remove this monitor")
        self._opened.result()

    def put(self, round: RoundMetrics) -> None:
        if len(self._queue) >= MAX_QUEUED_ROUNDS:
            self._warn(f"is {MAX_QUEUED_ROUNDS:,} rounds behind, and lacks round {round.step}; the run continues")
            return
        self._queue.append(round)
        self._wake.set()

    def finish(self, status: Status) -> None:
        self._status = status
        self._wake.set()

    def wait_until_closed(self) -> None:
        """Wait as long as the monitor takes batches."""
        while self._opened.done() and self.is_alive():
            batches = self._batches
            self.join(STALL_TIMEOUT_S)
            if self.is_alive() and self._batches == batches:
                log.warning("%s gave no answer for %g s: it lacks the end of the run", self._label, STALL_TIMEOUT_S)
                return

    def run(self) -> None:
        """Serve the monitor until `finish`."""
        kind, _, target = self._spec.partition(":")
        try:
            monitor = KINDS[kind](target, self._settings, self._done)
        except Exception as error:
            failure = SpecError(f"{self._label} cannot be opened: {format_error(error)}")
            self._opened.set_exception(error if isinstance(error, SpecError) else failure)
            return
        self._opened.set_result(None)
        status = None
        while status is None:
            self._wake.wait()
            self._wake.clear()
            status = self._status  # read before the queue, so that no round comes after it
            while batch := self._pop_batch():
                try:
                    monitor.write(batch)
                except Exception as error:
                    self._warn(f"lacks round {batch[0].step}: {format_error(error)}; the run continues")
                self._batches += 1
        try:
            monitor.close(status)
        except Exception as error:
            self._warn(f"lacks the end of the run: {format_error(error)}")

    def _pop_batch(self) -> list[RoundMetrics]:
        batch, size = list[RoundMetrics](), 0
        while self._queue and (not batch or size + len(self._queue[0].values) <= MAX_METRICS_PER_BATCH):
            batch.append(self._queue.popleft())
            size += len(batch[-1].values)
        return batch

    def _warn(self, problem: str) -> None:
        """Log the first problem of the monitor."""
        if not self._warned:
            log.warning("%s %s", self._label, problem)
        self._warned = True


class Monitors:
    """A sink that sends each round to these monitors. Each has a thread, so a slow one holds up nothing else.

    with Monitors(["prometheus:9464", "tensorboard:runs/first", "mlflow:http://10.0.0.5:5000"]) as sink: ...

    The end of the block tells MLflow whether the run finished, failed or was stopped. `settings` are those of the run,
    for MLflow. `done` rounds are over already. Raises SpecError for an invalid monitor, and for one that cannot be
    opened, such as a port that is taken.
    """

    def __init__(self, places: Sequence[str], settings: Mapping[str, Any] | None = None, done: int = 0) -> None:
        check_monitors(places)
        self._threads: list[_MonitorThread] = []
        try:
            for spec in places:  # one after the other: packages that share modules must not be imported at once
                self._threads.append(thread := _MonitorThread(spec, settings or {}, done))
                thread.start()
                thread.wait_until_open()
        except BaseException as error:
            self.close(_infer_run_status(error))
            raise

    def __call__(self, report: RoundReport) -> None:
        round = RoundMetrics(report.round + 1, time.time(), flatten_report(report))
        for thread in self._threads:
            thread.put(round)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.close(_infer_run_status(error))

    def close(self, status: Status = "FINISHED") -> None:
        """Close all monitors, after the last rounds have reached those that answer."""
        threads, self._threads = self._threads, []
        for thread in threads:
            thread.finish(status)
        for thread in threads:
            thread.wait_until_closed()


def _infer_run_status(error: BaseException | None) -> Status:
    """Return the status of a run that ended with this exception. Ctrl-C and SIGTERM give KILLED."""
    if isinstance(error, SystemExit):  # a command turns the cause into its exit code
        error = (error.__context__ or error) if error.code else None
    if error is None:
        return "FINISHED"
    return "KILLED" if type(error) is CutShort or not isinstance(error, Exception) else "FAILED"


def _parse_port(target: str) -> int:
    """Return the port of "HOST:PORT" or "PORT"; 0 if it is none."""
    port = target.rpartition(":")[2]
    return int(port) if re.fullmatch(r"[0-9]{1,5}", port) else 0
