"""All aggregators of a comparison train alike, but for sweeps that an earlier release began."""

from __future__ import annotations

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


def exchanges(plan: Plan) -> list[str]:
    return [Resolved(run.config, "star").exchange for run in plan.runs]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "sweep.toml").write_text(SWEEP)
    return tmp_path / "sweep.toml"


def test_the_exchange_does_not_depend_on_the_aggregator(file: Path) -> None:
    assert exchanges(read_plan(str(file))) == ["gradients", "updates"] * 3
    with_f = read_plan(str(file), ["aggregation.f=1"])
    assert exchanges(with_f) == ["updates"] * 6
    momentum = read_plan(str(file), ["training.worker_momentum=0.9"])
    assert exchanges(momentum) == ["gradients"] * 6


def test_a_sweep_that_an_earlier_release_began_goes_on_as_it_was(file: Path) -> None:
    plan = read_plan(str(file))
    mean = plan.runs[1]
    assert mean.legacy_run is not None
    assert mean.legacy_run.ids[-1] not in mean.ids
    named = read_plan(str(file), ["federation.exchange=updates"])
    assert named.runs[1].id == mean.id
    with Store(file.with_suffix(".db")) as store:
        store.add([(mean.legacy_run.ids[-1], {}, Result([(1, "accuracy", 0.5)], 1.0))])
    again = plan.match_stored_runs({mean.legacy_run.ids[-1]})
    assert exchanges(again)[:2] == ["gradients"] * 2
    told = CliRunner().invoke(group, ["sweep", str(file), "--on", "thread:"])
    assert told.exit_code == 0, told.output
    assert "6 runs, 1 done" in told.stderr
    assert "an early byzflow 0.1 began this sweep" in told.stderr
    assert "| mean " in told.stdout
    assert "0.50" in told.stdout


def nodes() -> list[Any]:
    data = load("synthetic", train=60, test=20, features=4, classes=2)
    module = make_model("softmax", data.shape, 2)
    return [*(LearnerNode(deepcopy(module), (data.train_x, data.train_y)) for _ in range(3)), AttackNode("ipm")]


def test_a_federation_in_python_has_the_same_default_exchange() -> None:
    assert Federation(nodes(), "star", "mean").exchange == "updates"
    assert Federation(nodes()[:3], "star", "mean").exchange == "gradients"


def test_a_baseline_without_attackers_is_found_again(file: Path) -> None:
    """It has the exchange of the runs beside it, for which an f is given. Early 0.1 stored it without."""
    first = read_plan(str(file)).runs[0]
    plan = read_plan(str(file), ["aggregation.f=1"])
    assert plan.runs[0].id != first.id
    assert plan.match_stored_runs({first.id}).runs[0].id == first.id


def test_threads_that_train_leave_the_log_as_it_was() -> None:
    """The last thread to end restores the level from before the first one."""
    level, filters = trainer.log.level, list(warnings.filters)
    first, second = ExitStack(), ExitStack()
    for each in (first, second):
        each.enter_context(trainer._SUPPRESS_WARNINGS)
    first.close()
    assert trainer.log.level == logging.ERROR
    second.close()
    assert (trainer.log.level, list(warnings.filters)) == (level, filters)
