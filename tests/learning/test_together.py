"""Learners that compute their steps at once have the models of learners that compute alone."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow.learning.learner import Learner
from byzflow.learning.models import make_model
from byzflow.learning.together import LearnerGroup


def learners(count: int = 4, model: str = "mlp", **settings: Any) -> list[Learner]:
    generator = torch.Generator().manual_seed(0)
    data = [(torch.rand(20 - k, 6, generator=generator), torch.arange(20 - k) % 3) for k in range(count)]
    return [Learner(make_model(model, (6,), 3), each, batch_size=8, seed=k, **settings) for k, each in enumerate(data)]


def asked(together: LearnerGroup, group: list[Learner], steps: int) -> list[Tensor]:
    async def ask() -> list[Tensor]:
        return await asyncio.gather(*(together.update(learner, steps) for learner in group))

    return asyncio.run(ask())


@pytest.mark.parametrize("model", ["softmax", "mlp"])
@pytest.mark.parametrize("worker_momentum", [0.0, 0.9])
def test_gradients_and_steps_are_those_of_each_alone(model: str, worker_momentum: float) -> None:
    settings = {"model": model, "lr": 0.3, "momentum": 0.5, "weight_decay": 0.01}
    group, alone, together = learners(**settings), learners(**settings), LearnerGroup(worker_momentum)
    for _ in range(4):
        found = asked(together, group, 0)
        each = [one.mean_gradient(worker_momentum) if worker_momentum else one.gradient() for one in alone]
        torch.testing.assert_close(found, each)
        step = torch.stack(found).mean(0)
        for one, other in zip(group, alone, strict=True):
            together.step(one, step)
            other.step(step)
            assert torch.equal(one.model.get(), other.model.get())
    assert [one.state().keys() for one in group] == [one.state().keys() for one in alone]
    assert [one.steps for one in group] == [4] * 4


def test_updates_are_those_of_each_alone() -> None:
    settings = {"lr": 0.3, "momentum": 0.5, "weight_decay": 0.01}
    group, alone = learners(**settings), learners(**settings)
    group[1].model.set(group[1].model.get() * 2)  # one that missed a step
    alone[1].model.set(alone[1].model.get() * 2)
    for _ in range(2):
        torch.testing.assert_close(asked(LearnerGroup(), group, 3), [one.update(3) for one in alone])


@pytest.mark.parametrize("steps", [0, 2])
def test_a_learner_whose_data_are_nan_changes_no_other(steps: int) -> None:
    group, alone = learners(), learners()
    for each in (group, alone):
        each[2].batches.x.fill_(torch.nan)  # type: ignore[union-attr]
    found = asked(LearnerGroup(), group, steps)
    each = [one.update(steps) if steps else one.gradient() for one in alone]
    torch.testing.assert_close(found, each, equal_nan=True)
    assert [one.skipped for one in group] == [one.skipped for one in alone]
