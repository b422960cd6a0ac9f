"""examples/flower_lightning: a Flower app around a LightningModule, in one process and by `flwr run`."""

import shutil
import tomllib
import warnings
from pathlib import Path

import pytest
import torch

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # what Flower's own dependencies deprecate
    from flwr.app import ArrayRecord
    from flwr.serverapp.strategy import FedAvg

    from byzflow_flower import LocalGrid, Robust
    from tests.flower_home import CAN_FIND_PROCESSES, open_flower_home, read_last_run, run_flwr

EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_lightning"
IGNORED = shutil.ignore_patterns(".*", "__pycache__")


@pytest.mark.weekly
@pytest.mark.slow
def test_it_learns_with_three_of_ten_clients_malicious(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.syspath_prepend(EXAMPLE)
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from digits_lightning.client_app import app
        from digits_lightning.task import Digits
    config = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
    torch.manual_seed(0)
    initial = ArrayRecord(Digits(lr=0.1).state_dict())

    def measure_accuracy_under_attack(spec: str, f: int, attack: str) -> float:
        grid = LocalGrid(dict.fromkeys(range(1, 11), app), run_config={**config, "attack": attack})
        result = Robust(FedAvg(), spec, f=f).start(grid=grid, initial_arrays=initial, num_rounds=6)
        return float(result.evaluate_metrics_clientapp[6]["accuracy"])  # type: ignore[arg-type]

    accuracies = {
        attack: measure_accuracy_under_attack(config["aggregator"], 3, attack)
        for attack in ("sign_flip", "label-flip", "gaussian")
    }
    undefended = measure_accuracy_under_attack("mean", 0, "gaussian")
    print(accuracies, undefended)
    assert min(accuracies.values()) > 0.7
    assert undefended < 0.6
    assert list(tmp_path.iterdir()) == []


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="finds what Flower left running in /proc")
def test_it_runs_in_flowers_simulation() -> None:
    with open_flower_home() as home:
        copy = Path(shutil.copytree(EXAMPLE, Path(home["FLWR_HOME"]) / "app", ignore=IGNORED))
        log = run_flwr(
            *("run", ".", "local", "--stream"),
            *("--federation-config", "num-supernodes=5 client-resources-num-cpus=1"),
            *("--run-config", "f=1 attack='sign_flip' num-server-rounds=2"),
            home=home,
            app=copy,
        )
        assert read_last_run(home, copy)["status"] == "finished:completed", log
        assert "Verdict of rounds 1 to 2" in log
        assert "rejected:" not in log
        assert "lightning_logs" not in {path.name for path in copy.rglob("*")}
