"""`flwr run` on the example: Flower's own simulation with ten nodes, and with too few, offline."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from byzflow_flower import LocalGrid
from byzflow_flower.digits.client_app import app
from byzflow_flower.digits.server_app import run_federation
from byzflow_flower.digits.settings import Settings
from tests.flower_home import CAN_FIND_PROCESSES, open_flower_home, read_last_run, run_flwr

EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_digits"
SETTINGS = Settings(aggregator="nnm | trimmed_mean", f=3, attack="alie(z=1.5)", num_server_rounds=3)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="finds what Flower left running in /proc"),
]


@pytest.fixture(scope="module")
def flower_environment() -> Iterator[dict[str, str]]:
    with open_flower_home() as environment:
        yield environment


@pytest.fixture(scope="module")
def example_copy(flower_environment: dict[str, str]) -> Path:
    return Path(
        shutil.copytree(
            EXAMPLE, Path(flower_environment["FLWR_HOME"]) / "app", ignore=shutil.ignore_patterns(".*", "__*")
        )
    )


def test_the_example_runs_in_flowers_simulation(flower_environment: dict[str, str], example_copy: Path) -> None:
    log = run_flwr(
        *("run", ".", "local", "--stream"),
        *("--federation-config", "num-supernodes=10 client-resources-num-cpus=1"),
        "--run-config",
        f"aggregator='{SETTINGS.aggregator}' f=3 attack='{SETTINGS.attack}' num-server-rounds=3",
        home=flower_environment,
        app=example_copy,
    )
    assert read_last_run(flower_environment, example_copy)["status"] == "finished:completed", log

    assert "configure_train: Sampled 10 nodes (out of 10)" in log
    assert "Robust aggregation: nnm(f=3) | trimmed_mean(f=3)" in log
    assert "Verdict of rounds 1 to 3" in log
    assert "rejected:" not in log

    # The same model, data, clients and strategy as in one process, so the same figures; nodes answer in another
    # order, and sums may round otherwise.
    flower_accuracies = [float(text) for text in re.findall(r"└──> MetricRecord: {'accuracy': ([0-9.]+)", log)]
    local_accuracies: list[float] = []
    run_federation(
        LocalGrid(dict.fromkeys(range(10), app), run_config=SETTINGS.run_config()), SETTINGS, local_accuracies.append
    )
    assert flower_accuracies == pytest.approx(local_accuracies[1:], abs=0.01)


@pytest.mark.weekly
def test_two_nodes_which_are_flowers_default_are_one_clear_line(
    flower_environment: dict[str, str], example_copy: Path
) -> None:
    log = run_flwr(
        "run",
        ".",
        "local",
        "--federation-config",
        "num-supernodes=2",
        "--stream",
        home=flower_environment,
        app=example_copy,
    )
    run = read_last_run(flower_environment, example_copy)
    line = (
        "2 nodes are connected, adaptive_mean(f=3, own_arrays=true, stretch=false) needs 7: "
        "start more, in a simulation with "
        'flwr run . --federation-config "num-supernodes=10"'
    )
    assert (run["status"], line in log) == ("finished:failed", True), log
    if "status-details" in run:  # Flower 1.28 has none, and logs a traceback of its own
        assert run["status-details"].endswith(line)
        assert log.count(line) == 1
        assert "Traceback" not in log


POOL_APP = """
import os
import signal
from pathlib import Path

from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust
from byzflow_flower.digits.task import make_model

app = ServerApp()
FILE = Path(os.environ["FLWR_HOME"]) / "worker"


class OwnMedian(byzflow.CoordinateWise):
    name = "own_median"

    def columns(self, x):
        FILE.write_text(str(os.getpid()))
        return x.median(0).values


def kill_worker(number, arrays):
    if number:
        print(f"worker {FILE.read_text()} aggregated", flush=True)
        os.kill(int(FILE.read_text()), signal.SIGKILL)


@app.main()
def main(grid, context):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), OwnMedian(), f=1, pool="process:")
    strategy.start(grid, ArrayRecord(make_model(0).state_dict()), 3, evaluate_fn=kill_worker)
"""


@pytest.mark.weekly
def test_an_own_aggregator_on_a_pool_survives_killed_workers(flower_environment, tmp_path):
    folder = shutil.copytree(EXAMPLE, tmp_path / "app", ignore=shutil.ignore_patterns(".*", "__pycache__"))
    (folder / "pool_app.py").write_text(POOL_APP)
    project = folder / "pyproject.toml"
    project.write_text(re.sub(r"serverapp = .*", 'serverapp = "pool_app:app"', project.read_text()))
    nodes = "--federation-config", "num-supernodes=3 client-resources-num-cpus=1"
    log = run_flwr("run", ".", "local", "--stream", *nodes, home=flower_environment, app=folder)
    assert len(set(re.findall(r"worker (\d+) aggregated", log))) == 3, log
    assert "Verdict of rounds 1 to 3" in log
