"""The benchmark of data-parallel accuracy measures what real ranks do, against the right baseline."""

import json
from dataclasses import replace

import pytest

from benchmarks.lightning import accuracy
from benchmarks.lightning.faults import ADAPTIVE, Fault
from benchmarks.lightning.simulation import ORACLE, simulate_training
from benchmarks.lightning.tasks import TASKS
from tests.lightning.conftest import run_python

COMPARISON_SCRIPT = """
from dataclasses import replace
from benchmarks.lightning.accuracy import FAULTS, TASKS, simulate_training, train_on_ranks
task = replace(TASKS["gpt"], steps=16)
for spec, fault in ("mean", "none"), ("oracle", "none"), ("auto", "sign flip x4"), ("accidents", "NaN"):
    print(*(train(task, spec, FAULTS[fault], 0).loss for train in (simulate_training, train_on_ranks)))
"""


@pytest.mark.weekly
@pytest.mark.slow
def test_real_ranks_give_the_loss_of_the_simulation(tmp_path):
    losses = list(map(float, run_python(tmp_path, "-c", COMPARISON_SCRIPT).split()[-8:]))
    assert losses[::2] == pytest.approx(losses[1::2], rel=1e-4)
    assert losses[0] != pytest.approx(losses[2], rel=1e-4)


@pytest.mark.weekly
@pytest.mark.slow
def test_a_rejected_rank_gives_the_loss_of_the_oracle(tmp_path, capsys):
    file = tmp_path / "runs.json"
    accuracy.main(["faults", "--tasks", "digits", "--faults", "NaN", "--seeds", "1", "--steps", "20", f"--json={file}"])
    losses = {run["aggregator"]: run["loss"] for run in json.loads(file.read_text())}
    assert losses["auto"] == pytest.approx(losses[ORACLE])
    assert losses["arc | caf"] != pytest.approx(losses[ORACLE])
    assert "| digits | `auto` | +0.0 |" in capsys.readouterr().out


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize("attack", ADAPTIVE)
def test_each_attack_harms_the_plain_mean(attack):
    task = replace(TASKS["digits"], steps=60)
    plain, attacked = (simulate_training(task, "mean", fault, 0).loss for fault in (Fault(), ADAPTIVE[attack]))
    assert attacked > 1.05 * plain
