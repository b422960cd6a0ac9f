"""Nobody can repeat the noise of a deployed site, whatever seed its config file has."""

import asyncio
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from byzflow.config import schemas
from byzflow.learning.learner import Learner
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes

DRAWS: list[tuple[float, float, float]] = []
NOISY = {"model.name": f"{__name__}:NoisyModel", "federation.seed": 7}
IMAGES = dict.fromkeys(("data.train", "data.test", "data.features", "data.classes")) | {
    "data.name": "tests.config.images:load"
}


class NoisyModel(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        DRAWS.append((float(torch.randn(())), np.random.normal(), random.random()))
        return super().forward(x + sum(DRAWS[-1]))


class OwnGenerators(nn.Linear):
    """Its generators follow from the seed with which all sites build the first model."""

    def __init__(self) -> None:
        super().__init__(4, 3)
        seed = torch.initial_seed()
        self.torch_rng = torch.Generator().manual_seed(seed)
        self.numpy_rng = np.random.default_rng(seed)
        self.python_rng = random.Random(seed)

    def forward(self, x: Tensor) -> Tensor:
        DRAWS.append(
            (float(torch.randn((), generator=self.torch_rng)), self.numpy_rng.normal(), self.python_rng.random())
        )
        return super().forward(x)


def make_hooked_model() -> nn.Module:
    model = nn.Linear(4, 3)
    model.register_forward_hook(lambda *_: DRAWS.append((float(torch.randn(())), np.random.normal(), random.random())))
    return model


def make_site(keys: dict[str, Any]) -> Any:
    """Return node 0, as any process that has the config file can build it."""
    return make_deployment(make_config(keys)).node(0)


def record_draws(site: Any) -> set[float]:
    DRAWS.clear()
    site.local_update()
    site.evaluate()
    return {number for draw in DRAWS for number in draw}


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"federation.seed": None},
        {"federation.topology": "complete"},
        {"model.name": f"{__name__}:OwnGenerators"},
        {"model.name": f"{__name__}:make_hooked_model"},
    ],
    ids=str,
)
def test_another_process_starts_alike_and_draws_other_noise(keys: dict[str, Any]) -> None:
    site, imitation = (make_site(NOISY | keys) for _ in range(2))
    assert site.get_parameters().equal(imitation.get_parameters())
    assert site.learner.batches.x.equal(imitation.learner.batches.x)
    assert not site.next_batch()[0].equal(imitation.next_batch()[0])
    assert record_draws(site).isdisjoint(record_draws(imitation))


def test_a_round_that_the_server_asks_for_again_gets_other_noise() -> None:
    site = make_site(NOISY)
    model = site.get_parameters().clone()
    first = record_draws(site)
    site.rejoin(0, model, None, updates=True)
    assert first.isdisjoint(record_draws(site))


@pytest.mark.parametrize("keys", [{"model.name": "cnn_dropout"}, {"training.augment": ["crop", "flip"]}], ids=str)
def test_dropout_and_augmentation_are_private(keys: dict[str, Any]) -> None:
    sites = [make_site(IMAGES | keys) for _ in range(2)]
    x, y = sites[0].learner.batches.x[:8], sites[0].learner.batches.y[:8]
    for site in sites:
        site.learner.batches.next = lambda: (x, y)
    assert not torch.equal(*(site.local_update() for site in sites))


def test_a_model_without_noise_repeats_the_simulation() -> None:
    simulated = schemas.build_on_topology(make_config({}))[0]
    assert make_site({}).local_update().equal(simulated.learner.update(5))


def test_a_simulation_needs_no_seed_to_repeat() -> None:
    first, second = (
        schemas.build_on_topology(make_config(NOISY | {"federation.seed": None}))[0].learner for _ in range(2)
    )
    assert first.update(2).equal(second.update(2))


def test_a_learner_without_a_seed_hides_its_loader_and_compares_losses_fairly() -> None:
    data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randint(3, (64,)))
    loader = torch.utils.data.DataLoader(data, 32, shuffle=True, generator=torch.Generator())
    learner, other = (Learner(NoisyModel(), loader, seed=None) for _ in range(2))
    state = torch.get_rng_state()
    batch = learner.batch()
    assert not batch[0].equal(other.batch()[0])
    assert learner.loss(batch) == learner.loss(batch)
    assert torch.get_rng_state().equal(state)


@pytest.mark.medium
def test_a_resumed_deployment_repeats_no_noise(tmp_path: Path) -> None:
    def train(rounds: int) -> set[float]:
        saved = {"federation.checkpoint": str(tmp_path), "federation.resume": True, "federation.rounds": rounds}
        processes = make_processes(make_deployment(make_config(NOISY | saved | {"nodes.count": 2})))
        DRAWS.clear()
        outcomes = asyncio.run(run_processes(processes.values()))
        assert len({outcome.digest for outcome in outcomes.values()}) == 1
        return {draw[-1] for draw in DRAWS}

    assert train(1).isdisjoint(train(2))
