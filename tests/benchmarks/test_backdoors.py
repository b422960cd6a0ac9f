"""`byzflow benchmark --tasks backdoors`."""

import pytest
from click.testing import CliRunner

from byzflow.benchmark.drawn.cases import BACKDOOR, NO_ATTACK
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_tasks
from byzflow.cli import group

TASKS = {task.scenario: task for task in draw_tasks("backdoors", 1) if task.seed == 1}


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("scenario", ["MLP, patch, SGD", "MLP, blended pattern, Adam", "text, trigger word, SGD"])
def test_a_trigger_works_only_with_attackers_and_costs_little_accuracy(scenario):
    healthy, attacked = (run_cell(TASKS[scenario], "mean", case) for case in (NO_ATTACK, BACKDOOR))
    assert healthy.backdoor_success < 10 < 30 < attacked.backdoor_success
    assert attacked.score > healthy.score - 5


def test_the_bundled_table_is_complete_without_training(tmp_path):
    database = tmp_path / "runs.db"
    result = CliRunner().invoke(group, ["benchmark", "--tasks", "backdoors", "--database", str(database)])
    assert all(text in result.stdout for text in ("no attacker", "direction_filter", "flame", "trigger word"))
    assert "| - " not in result.stdout
    assert not database.exists()
