"""Prometheus, TensorBoard and MLflow show the rounds of a run."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import threading
import urllib.request
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.error import URLError

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.errors import SpecError
from byzflow.federation import monitors
from byzflow.federation.monitors import Monitors
from byzflow.federation.processes.process_roles import Worker
from byzflow.federation.round_report import RoundReport
from tests.federation.cli_signals import invoke_cli_with_signal
from tests.federation.remote_runs import (
    block_until,
    free_port,
    make_deployment_from_settings,
    make_star_settings,
    write_settings,
)

pytestmark = pytest.mark.medium


def fetch_metrics_page(port: int) -> str:
    """Return the page for Prometheus; an empty one if nobody listens."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
            return answer.read().decode()
    except URLError:
        return ""


def parse_prometheus_metrics(text: str) -> dict[str, float]:
    """The samples of a page."""
    return {name: float(value) for name, value in re.findall(r"^byzflow_(\w+) (\S+)$", text, re.MULTILINE)}


def make_report(round: int, **metrics: float) -> RoundReport:
    return RoundReport(round, 0.5, (0, 1, 2), metrics, rejected={2: "NaN"}, received_bytes=100, sent_bytes=10)


def test_prometheus_reads_a_server_while_it_runs(tmp_path: Path) -> None:
    port = free_port()
    federation_keys = {"rounds": 100_000, "patience": 60.0}
    settings = make_star_settings(
        free_port(), honest=3, federation=federation_keys, metrics={"monitors": [f"prometheus:{port}"]}
    )
    deployment, pages = make_deployment_from_settings(settings), list[str]()

    is_over = threading.Event()

    async def run_workers() -> None:
        workers = [asyncio.create_task(Worker(deployment, id).run()) for id in range(3)]
        await asyncio.to_thread(is_over.wait)
        for worker in workers:  # else they wait for the server to return
            worker.cancel()

    def capture_page_after_round_two() -> bool:
        if parse_prometheus_metrics(text := fetch_metrics_page(port)).get("round", 0) > 2:
            pages.append(text)
        return bool(pages)

    file = write_settings(settings, tmp_path / "n.json")
    thread = threading.Thread(target=lambda: asyncio.run(run_workers()))
    thread.start()
    try:
        result = invoke_cli_with_signal(
            "node", file, "--id", "server", when=capture_page_after_round_two, signals=signal.SIGTERM
        )
    finally:
        is_over.set()
        thread.join()
    assert result.exit_code == 75, result.output
    metrics = parse_prometheus_metrics(pages[0])
    assert (metrics["connected"], metrics["missing"], metrics["rejected"]) == (3, 0, 0)
    assert metrics["received_bytes_total"] > metrics["round"] * 3 * 100
    assert metrics["sent_bytes_total"] > 0
    assert 0 <= metrics["accuracy"] <= 1
    assert fetch_metrics_page(port) == ""  # it ends with the run


@pytest.mark.weekly
@pytest.mark.slow
def test_real_mlflow_and_tensorboard_get_each_round_and_the_status(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MLFLOW_")}
    environment |= {"MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true", "no_proxy": "127.0.0.1"}
    script = Path(__file__).with_name("monitored_runs.py")
    command = [sys.executable, "-P", str(script)]
    process = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert process.returncode == 0, process.stderr
    recorded = json.loads((tmp_path / "recorded.json").read_text())
    for monitor in ("mlflow", "tensorboard"):
        assert [step for step, _ in recorded[monitor]] == list(range(1, 301))
    assert dict(recorded["mlflow"]) == pytest.approx(dict(recorded["tensorboard"]))
    assert recorded["rounds"] == "300"
    assert recorded["statuses"] == ["FINISHED", "FAILED", "KILLED", "KILLED"]
    assert recorded["metrics"].items() >= {"recall/__50K": 0.25, "recall/__50K_2": 0.5, "recall/_.": 0.75}.items()
    assert recorded["params"] == {"sizes.St. Mary_s": "3"}
    code, message = recorded["server_off"]
    assert code == 2
    assert re.search(r"no MLflow server.*http://127.0.0.1:", message)
    assert "secret" not in message


@pytest.mark.parametrize(
    ("place", "message"),
    [
        ("promethius:9464", r"no monitor 'promethius'.*prometheus"),
        ("prometheus:", r"needs a port.*prometheus:9464"),
        ("prometheus:70000", r"needs a port"),
        ("tensorboard:", r"needs a folder"),
        ("mlflow:http://127.0.0.1:5000", r"needs mlflow: pip install mlflow"),
    ],
)
def test_an_invalid_monitor_fails_before_the_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, place: str, message: str
) -> None:
    monkeypatch.setattr(monitors, "find_spec", lambda name: None)
    file = write_settings(make_star_settings(free_port(), metrics={"monitors": [place]}), tmp_path / "run.json")
    result = CliRunner().invoke(group, ["run", str(file)])
    assert result.exit_code == 2
    assert re.search(f"metrics.monitors: .*{message}", " ".join(result.output.split()))


def test_a_port_that_is_taken_is_an_error() -> None:
    place = f"prometheus:{free_port()}"
    with closing(Monitors([place])), pytest.raises(SpecError, match=r"in use: .* another port"):
        Monitors([place])


def test_a_failing_monitor_warns_once_and_blocks_nothing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    is_writing, may_continue = threading.Event(), threading.Event()

    class FailingMonitor(monitors.KINDS["tensorboard"]):  # type: ignore[name-defined, misc]
        def __init__(self, place: str, settings: Any, done: int) -> None: ...
        def write(self, rounds: Any) -> None:
            is_writing.set()
            assert may_continue.wait(300)
            raise ConnectionError("gone")

        def close(self, status: str) -> None:
            raise ConnectionError("still gone")

    port = free_port()
    monkeypatch.setattr(monitors, "KINDS", {**monitors.KINDS, "tensorboard": FailingMonitor})
    monkeypatch.setattr(monitors, "find_spec", lambda name: name)
    with closing(Monitors(["tensorboard:here", f"prometheus:{port}"])) as sink:
        sink(make_report(0))
        assert is_writing.wait(300)
        for round in range(1, 4):
            sink(make_report(round, accuracy=0.25))  # returns though the monitor hangs
        block_until(
            lambda: parse_prometheus_metrics(fetch_metrics_page(port)).get("sent_bytes_total") == 40
        )  # nor does the other monitor wait
        block_until(lambda: "accuracy" in parse_prometheus_metrics(fetch_metrics_page(port)))
        text = fetch_metrics_page(port)
        may_continue.set()
    (warning,) = caplog.messages
    assert re.search(r"tensorboard:here .*round 1: ConnectionError: gone", warning)
    assert parse_prometheus_metrics(text) | {
        "received_bytes_total": 400,
        "accuracy": 0.25,
        "rejected": 1,
    } == parse_prometheus_metrics(text)


def test_a_monitor_that_cannot_be_opened_is_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    empty_mlflow = ModuleType("mlflow")
    monkeypatch.setitem(sys.modules, "mlflow", empty_mlflow)  # has none of the functions
    monkeypatch.setattr(monitors, "find_spec", lambda name: name)
    with pytest.raises(SpecError, match=r"^mlflow:http://127\.0\.0\.1:5000 cannot be opened: AttributeError: "):
        Monitors([f"prometheus:{free_port()}", "mlflow:http://127.0.0.1:5000"])


def test_the_end_of_a_run_does_not_wait_for_a_monitor_that_hangs(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    release = threading.Event()

    class HangingMonitor(monitors.KINDS["tensorboard"]):  # type: ignore[name-defined, misc]
        def __init__(self, place: str, settings: Any, done: int) -> None: ...
        def close(self, status: str) -> None: ...
        def write(self, rounds: Any) -> None:
            release.wait(300)

    monkeypatch.setattr(monitors, "KINDS", {"tensorboard": HangingMonitor})
    monkeypatch.setattr(monitors, "STALL_TIMEOUT_S", 0.01)
    with Monitors(["tensorboard:here"]) as sink:
        sink(make_report(0))
    release.set()
    assert re.search(r"tensorboard:here .*no answer.*0.01 s", caplog.text)


def test_names_that_differ_in_signs_alone_stay_apart_in_prometheus() -> None:
    port = free_port()
    with Monitors([f"prometheus:{port}"]) as sink:
        sink(make_report(0, **{"recall/+": 0.25, "recall/-": 0.5}))
        block_until(lambda: parse_prometheus_metrics(fetch_metrics_page(port)).get("recall___2") == 0.5)
        assert parse_prometheus_metrics(fetch_metrics_page(port))["recall__"] == 0.25
