"""Learners that compute their steps at once have the models of learners that compute alone."""

import asyncio
from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow.learning.learner import Learner
from byzflow.learning.models import make_model
from byzflow.learning.together import LearnerGroup

pytestmark = pytest.mark.medium


def make_learners(count: int = 4, model: str = "mlp", **settings: Any) -> list[Learner]:
    generator = torch.Generator().manual_seed(0)
    data = [(torch.rand(20 - k, 6, generator=generator), torch.arange(20 - k) % 3) for k in range(count)]
    return [
        Learner(make_model(model, (6,), 3), samples, batch_size=8, seed=k, **settings) for k, samples in enumerate(data)
    ]


def compute_group_updates(together: LearnerGroup, group: list[Learner], steps: int) -> list[Tensor]:
    async def gather_updates() -> list[Tensor]:
        return await asyncio.gather(*(together.update(learner, steps) for learner in group))

    return asyncio.run(gather_updates())


@pytest.mark.parametrize("model", ["softmax", "mlp"])
@pytest.mark.parametrize("worker_momentum", [0.0, 0.9])
def test_gradients_are_those_of_each_alone(model: str, worker_momentum: float) -> None:
    settings = {"model": model, "lr": 0.3, "momentum": 0.5, "weight_decay": 0.01}
    group, alone, together = make_learners(**settings), make_learners(**settings), LearnerGroup(worker_momentum)
    for _ in range(4):
        actual = compute_group_updates(together, group, 0)
        expected = [
            learner.mean_gradient(worker_momentum) if worker_momentum else learner.gradient() for learner in alone
        ]
        torch.testing.assert_close(actual, expected)
        step = torch.stack(actual).mean(0)
        for learner in (*group, *alone):
            learner.step(step)
    assert [learner.state().keys() for learner in group] == [learner.state().keys() for learner in alone]
    assert [learner.steps for learner in group] == [4] * 4


def test_updates_are_those_of_each_alone() -> None:
    settings = {"lr": 0.3, "momentum": 0.5, "weight_decay": 0.01}
    group, alone = make_learners(**settings), make_learners(**settings)
    group[1].model.set(group[1].model.get() * 2)  # one that missed a step
    alone[1].model.set(alone[1].model.get() * 2)
    for _ in range(2):
        torch.testing.assert_close(
            compute_group_updates(LearnerGroup(), group, 3), [learner.update(3) for learner in alone]
        )


@pytest.mark.parametrize("steps", [0, 2])
def test_a_learner_whose_data_are_nan_changes_no_other(steps: int) -> None:
    group, alone = make_learners(), make_learners()
    for learners in (group, alone):
        learners[2].batches.x.fill_(torch.nan)  # type: ignore[union-attr]
    actual = compute_group_updates(LearnerGroup(), group, steps)
    expected = [learner.update(steps) if steps else learner.gradient() for learner in alone]
    torch.testing.assert_close(actual, expected, equal_nan=True)
    assert [learner.skipped for learner in group] == [learner.skipped for learner in alone]
