"""All aggregators of a sweep use the same exchange mode, unless an earlier release began the sweep."""

import logging
import warnings
from contextlib import ExitStack
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow import AttackNode, Federation, LearnerNode
from byzflow.cli import group
from byzflow.config.resolved import Resolved
from byzflow.experiments import trainer
from byzflow.experiments.plan import Plan, read_plan
from byzflow.experiments.store import Result, Store
from byzflow.experiments.upgrade import apply_early_exchange, list_stored_ids, match_early_exchange
from byzflow.learning import load, make_model

SWEEP = """
federation.rounds = 1
nodes.count = 5
data.name = "synthetic"
model.name = "softmax"
[sweep.each]
"aggregation.aggregator" = ["mean", "median", "arc | caf"]
"nodes.byzantine" = [0, 1]
"""


def list_exchange_modes(plan: Plan) -> list[str]:
    return [Resolved(run.config, "star").exchange for run in plan.runs]


@pytest.fixture
def sweep_file(tmp_path: Path) -> Path:
    (tmp_path / "sweep.toml").write_text(SWEEP)
    return tmp_path / "sweep.toml"


def test_the_exchange_does_not_depend_on_the_aggregator(sweep_file: Path) -> None:
    assert list_exchange_modes(read_plan(str(sweep_file))) == ["updates"] * 6
    assert list_exchange_modes(read_plan(str(sweep_file), ["aggregation.f=0"])) == ["gradients", "updates"] * 3
    with_f = read_plan(str(sweep_file), ["aggregation.f=1"])
    assert list_exchange_modes(with_f) == ["updates"] * 6
    momentum = read_plan(str(sweep_file), ["training.worker_momentum=0.9"])
    assert list_exchange_modes(momentum) == ["gradients"] * 6


@pytest.mark.medium
def test_a_sweep_that_an_earlier_release_began_goes_on_as_it_was(sweep_file: Path) -> None:
    plan = read_plan(str(sweep_file))
    mean = plan.runs[1]
    early_id = list_stored_ids(apply_early_exchange(mean))[-1]
    assert early_id not in list_stored_ids(mean)
    explicit_plan = read_plan(str(sweep_file), ["federation.exchange=updates"])
    assert explicit_plan.runs[1].id == mean.id
    with Store(sweep_file.with_suffix(".db")) as store:
        store.add([(early_id, {}, Result([(1, "accuracy", 0.5)], 1.0))])
    resumed_plan = match_early_exchange(plan, {early_id})
    assert list_exchange_modes(resumed_plan)[1] == "gradients"
    result = CliRunner().invoke(group, ["sweep", str(sweep_file), "--on", "thread:"])
    assert result.exit_code == 0, result.output
    assert "6 runs, 1 done" in result.stderr
    assert "early byzflow 0.1" in result.stderr
    assert "| mean " in result.stdout
    assert "0.50" in result.stdout


def make_nodes_with_attacker() -> list[Any]:
    data = load("synthetic", train=60, test=20, features=4, classes=2)
    module = make_model("softmax", data.shape, 2)
    return [*(LearnerNode(deepcopy(module), (data.train_x, data.train_y)) for _ in range(3)), AttackNode("ipm")]


def test_a_federation_in_python_has_the_same_default_exchange() -> None:
    assert Federation(make_nodes_with_attacker(), "star", "mean").exchange == "updates"
    assert Federation(make_nodes_with_attacker()[:3], "star", "mean").exchange == "gradients"


def test_a_baseline_without_attackers_is_found_again(sweep_file: Path) -> None:
    """It has the exchange of the runs beside it, for which an f is given. Early 0.1 stored it without."""
    first = read_plan(str(sweep_file), ["aggregation.aggregator=mean"]).runs[0]
    plan = read_plan(str(sweep_file), ["aggregation.f=1"])
    assert plan.runs[0].id != first.id
    assert match_early_exchange(plan, {first.id}).runs[0].id == first.id


def test_threads_that_train_leave_the_log_as_it_was() -> None:
    """The last thread to end restores the level from before the first one."""
    level, filters = trainer.log.level, list(warnings.filters)
    first, second = ExitStack(), ExitStack()
    for stack in (first, second):
        stack.enter_context(trainer._SUPPRESS_WARNINGS)
    first.close()
    assert trainer.log.level == logging.ERROR
    second.close()
    assert (trainer.log.level, list(warnings.filters)) == (level, filters)
