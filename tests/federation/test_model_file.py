"""The trained model as a file: of every way to run a federation, loaded by plain PyTorch."""

import asyncio
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from byzflow import Federation, LearnerNode
from byzflow.errors import ByzflowError, CheckpointError
from byzflow.federation import Checkpoint, VirtualNode
from byzflow.federation.processes.process_roles import Peer
from byzflow.learning import load
from tests.federation.remote_runs import (
    free_port,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
    run_star,
)

pytestmark = pytest.mark.medium

DATA = load("synthetic", train=120, test=30, features=8, classes=8)


class TiedWeightsModel(nn.Module):
    """The last layer has the weights of the first one, and BatchNorm has buffers of two types."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8)
        self.last.weight = self.first.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.norm(self.first(x)))


class LinearWithExtraState(nn.Linear):
    """It has a state that is no array."""

    def get_extra_state(self) -> dict[str, int]:
        return {"calls": 3}

    def set_extra_state(self, state: dict[str, int]) -> None:
        pass


def make_learner(id: int, kind: type[nn.Module] = TiedWeightsModel) -> LearnerNode:
    torch.manual_seed(0)
    return LearnerNode(
        kind() if kind is TiedWeightsModel else kind(8, 8), (DATA.train_x, DATA.train_y), lr=0.1, seed=id, test=DATA
    )


@pytest.mark.parametrize("graph", ["star", "full"])
def test_plain_pytorch_loads_a_tied_model_with_buffers(tmp_path: Path, graph: str) -> None:
    file = tmp_path / "new" / "model.safetensors"
    federation = Federation([make_learner(id) for id in range(3)], graph, "median", checkpoint=Checkpoint(model=file))
    history = federation.train(2)
    module = TiedWeightsModel()
    module.load_state_dict(load_file(file))
    assert {"first.weight", "last.weight", "norm.num_batches_tracked"} <= load_file(file).keys()
    models = [federation[id].trained() for id in range(3)]
    assert not torch.equal(models[0]["norm.running_mean"], module.norm.running_mean)
    for name, tensor in module.state_dict().items():
        median = torch.stack([model[name] for model in models]).median(0).values
        assert torch.equal(tensor, median if "running" in name else models[0][name])
    assert len(history) == 2


def test_the_model_of_nodes_on_workers_is_written_at_each_checkpoint(tmp_path: Path) -> None:
    file = tmp_path / "model.safetensors"
    checkpoint = Checkpoint(tmp_path / "kept", every=2, model=file)
    virtual = [VirtualNode(make_learner, id, "train-eval") for id in range(3)]

    async def main() -> None:
        async with Federation(virtual, "star", "median", checkpoint=checkpoint) as federation:
            await federation.round()
            assert not file.exists()
            await federation.round()
            first = load_file(file)
            await federation.run(1)
            assert not torch.equal(first["last.weight"], load_file(file)["last.weight"])

    asyncio.run(main())
    assert [path.name for path in tmp_path.iterdir() if "model" in path.name] == ["model.safetensors"]


def test_a_model_that_cannot_be_saved_ends_the_run_before_its_first_round(tmp_path: Path) -> None:
    checkpoint = Checkpoint(model=tmp_path / "model.safetensors")
    federation = Federation(
        [make_learner(id, LinearWithExtraState) for id in range(3)], "star", "median", checkpoint=checkpoint
    )
    with pytest.raises(ByzflowError, match=r"_extra_state .*dict"):
        federation.train(1)
    assert not federation.history
    (tmp_path / "file").write_text("")
    for wrong, message in (
        ("model.pt", "must end in"),
        ("file/model.safetensors", "cannot be written"),
        (".", "must end"),
    ):
        with pytest.raises(ByzflowError, match=message):
            Checkpoint(model=tmp_path / wrong)


def test_the_server_of_processes_writes_the_model_and_workers_write_none(tmp_path: Path) -> None:
    file = tmp_path / "model.safetensors"
    server, _ = asyncio.run(run_star(make_star_settings(free_port(), model={"file": str(file)})))
    module = nn.Sequential(nn.Flatten(), nn.Linear(32, 10))
    module.load_state_dict(load_file(file))
    assert torch.equal(load_file(file)["1.weight"], server.model.model.module.state_dict()["1.weight"])
    assert [path.name for path in tmp_path.iterdir()] == ["model.safetensors"]


def test_a_server_that_could_not_write_the_model_does_so_when_it_is_resumed(tmp_path: Path) -> None:
    file = tmp_path / "out" / "model.safetensors"
    federation_keys = {"rounds": 2, "checkpoint": str(tmp_path / "kept"), "resume": True}
    settings = make_star_settings(free_port(), federation=federation_keys, model={"file": str(file)})
    file.parent.mkdir()
    file.with_name(".model.safetensors.saving").touch()  # in the way
    with pytest.raises(ExceptionGroup) as raised:
        asyncio.run(run_star(settings))
    assert raised.group_contains(CheckpointError, match="no model was written")
    file.with_name(".model.safetensors.saving").unlink()
    second, _ = asyncio.run(run_star(settings))
    assert second.done == len(second.history) == 2
    assert load_file(file)


def test_each_peer_writes_its_own_model(tmp_path: Path) -> None:
    deployment = make_deployment_from_settings(
        make_gossip_settings(honest=3, model={"file": str(tmp_path / "model.safetensors")})
    )

    async def main() -> None:
        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            for id in range(3):
                group.create_task(Peer(deployment, id).run())

    asyncio.run(main())
    assert sorted(path.name for path in tmp_path.iterdir()) == [f"model-{id}.safetensors" for id in range(3)]
