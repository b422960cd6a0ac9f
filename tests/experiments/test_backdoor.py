"""A backdoor in runs and sweeps: accuracy, and how often the attackers' trigger works."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner

from byzflow import attack
from byzflow.cli import group
from byzflow_attacks.backdoor import Backdoor

SWEEP = """
federation.rounds = 12
nodes.byzantine = 2
metrics.every = 12
[sweep.each]
"aggregation.aggregator" = ["mean", "median"]
[sweep.worst]
"attack.name" = ["backdoor", "sign_flip"]
"""


def test_the_trigger_is_in_the_corner_and_in_the_last_numbers() -> None:
    backdoor = Backdoor(f=1, target=2, share=0.5)
    images, labels = torch.zeros(4, 1, 5, 5), torch.tensor([0, 1, 2, 3])
    x, y = backdoor.poisoned(images, labels, 7.0)
    assert y.tolist() == [2, 2, 2, 3]
    assert x[:2].sum((1, 2, 3)).tolist() == [63.0, 63.0]
    assert x[0, 0, 2:, 2:].min() == 7
    assert not x[2:].any()
    assert not images.any()
    x, y = backdoor.aim(torch.zeros(4, 2), labels, 1.0)  # fewer numbers than the trigger
    assert (x.tolist(), y.tolist()) == ([[1.0, 1.0]] * 3, [2, 2, 2])


def test_the_backdoor_update_is_sent_at_its_length() -> None:
    own = torch.ones(1, 3)
    assert attack("backdoor(scale=4)", torch.zeros(5, 3), f=1, own=own)[0].tolist() == [4.0] * 3
    assert attack("backdoor", torch.zeros(5, 3), f=1, own=own)[0].tolist() == [1.0] * 3


@pytest.mark.slow
def test_a_run_measures_its_success(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("federation.rounds = 12\nnodes.byzantine = 2")

    def train_and_read_metrics(*settings: str) -> dict[str, Any]:
        words = [
            "run",
            str(tmp_path / "run.toml"),
            "--json",
            *(word for setting in settings for word in ("--set", setting)),
        ]
        result = CliRunner().invoke(group, words)
        assert result.exit_code == 0, result.output
        final_metrics: dict[str, Any] = json.loads(result.stdout)["metrics"]
        return final_metrics

    with_mean = train_and_read_metrics("attack.name=backdoor", "aggregation.aggregator=mean")
    with_median = train_and_read_metrics("attack.name=backdoor", "aggregation.aggregator=median")
    assert with_mean["attack_success"] > 0.2
    assert with_median["attack_success"] < 0.1
    assert "attack_success" not in train_and_read_metrics()
    assert "attack_success" in train_and_read_metrics("attack.name=backdoor(scale=3)", "federation.topology=mesh")
    invalid_run = CliRunner().invoke(
        group, ["run", str(tmp_path / "run.toml"), "--set", "attack.name=backdoor(target=10)"]
    )
    assert "outside 0 to 9" in invalid_run.stderr


@pytest.mark.slow
def test_a_sweep_shows_both_figures(tmp_path: Path) -> None:
    (tmp_path / "sweep.toml").write_text(SWEEP)
    result = CliRunner().invoke(group, ["sweep", str(tmp_path / "sweep.toml"), "--on", "thread:"])
    assert result.exit_code == 0, result.output
    accuracy, success = result.stdout.split("**success of the attack**")
    assert "| median " in accuracy
    assert "attack_success" in success
    assert "attacker's trigger" in success
    report = CliRunner().invoke(group, ["report", str(tmp_path / "sweep.toml"), "--format", "json"])
    cells = json.loads(report.stdout)
    assert [cell["attack_success"] is None for cell in cells] == [True, True, False, False]
    assert cells[0]["attack.name"] == "sign_flip"
    assert cells[2]["attack.name"] == "backdoor"
    assert cells[2]["attack_success"] > cells[3]["attack_success"] + 0.2
