"""`load_model` on the checkpoints of Flower runs and of federations."""

from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import byzflow
from byzflow.aggregation.state import read_state_file, save_state
from byzflow.config import config, schemas
from byzflow.errors import ModelError
from byzflow.federation import Checkpoint, Rounds
from byzflow.learning import load_model
from byzflow_lightning import GossipTraining
from tests.flower.federation import make_reply
from tests.lightning.flower_clients import ArrayRecord, ClientApp, FedAvg, LocalGrid, Robust
from tests.released.releases import FOLDER, LATEST_RELEASE, RELEASES

pytestmark = pytest.mark.medium


def make_net(seed=0, width=3):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Linear(width, 2))


def assert_equal(actual, expected):
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


def train_in_flower(folder, arrays):
    """Return the model after each round, from round 0."""
    app, models = ClientApp(), []

    @app.train()
    def add_one(message, context):
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        for array in arrays.values():
            array += 1
        return make_reply(message, arrays, {"num-examples": 1})

    strategy = Robust(FedAvg(fraction_evaluate=0.0), checkpoint=folder, keep_checkpoints=True)
    grid = LocalGrid(dict.fromkeys([1, 2, 3], app))
    strategy.start(grid, ArrayRecord(arrays), 2, evaluate_fn=lambda _, new: models.append(new.to_torch_state_dict()))
    return models


def test_a_flower_run_gives_its_last_and_its_kept_models(tmp_path):
    models = train_in_flower(tmp_path, make_net().state_dict())
    assert_equal(load_model(tmp_path / "flower.safetensors", make_net(1)).module.state_dict(), models[2])
    (kept,) = tmp_path.glob("*/000001.safetensors")
    model = load_model(kept)
    assert_equal(model.module.state_dict(), models[1])
    with pytest.raises(ModelError, match=r"load_model\(file, Net\(\)\)"):
        model.module(torch.zeros(1, 4))
    with pytest.raises(ModelError, match="no description"):
        model.predict(torch.zeros(1, 4))
    with pytest.raises(ModelError, match=r"does not fit.*size mismatch"):
        load_model(kept, make_net(width=5))


def test_a_list_of_arrays_is_loaded_by_position(tmp_path):
    last = train_in_flower(tmp_path, [array.numpy() for array in make_net().state_dict().values()])[2]
    module = load_model(tmp_path / "flower.safetensors", make_net(1)).module
    assert_equal(module.state_dict(), zip(module.state_dict(), last.values(), strict=True))


def test_a_trained_part_needs_the_rest_to_be_frozen(tmp_path):
    head = train_in_flower(tmp_path, make_net()[2].state_dict(prefix="2."))[2]
    net = make_net(1)
    with pytest.raises(ModelError, match=r"trainable 0\.weight"):
        load_model(tmp_path / "flower.safetensors", net)
    net[:2].requires_grad_(False)
    assert_equal(load_model(tmp_path / "flower.safetensors", net).module.state_dict(), make_net(1).state_dict() | head)


@pytest.mark.parametrize(
    ("graph", "buffers", "fraction"), [("star", "local", 1), ("star", "mix", 0.5), ("complete", "local", 1)]
)
def test_a_federation_gives_the_model_of_its_model_file(graph, buffers, fraction, tmp_path):
    data = [(x, (x[:, 0] > 0).long()) for x in torch.randn(6, 16, 4)]
    attacker, *nodes = [byzflow.LearnerNode(make_net(), site, buffers=buffers) for site in data]
    nodes.insert(0, byzflow.AttackNode("sign_flip", attacker))
    checkpoint = Checkpoint(tmp_path, model=tmp_path / "model.safetensors")
    byzflow.Federation(nodes, graph, "median", f=1, checkpoint=checkpoint, rounds=Rounds(fraction=fraction)).train(3)
    for file in checkpoint.file, checkpoint.model:
        assert_equal(load_model(file, make_net(1)).module.state_dict(), load_file(checkpoint.model))
    with pytest.raises(ModelError, match="pass module="):
        load_model(checkpoint.file)
    with pytest.raises(ModelError, match=r"does not fit.*numbers"):
        load_model(checkpoint.file, make_net(width=5))


class Classifier(pl.LightningModule):
    def __init__(self, seed=0, width=3):
        super().__init__()
        self.net = make_net(seed, width)

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def test_peers_with_trainers_give_the_model_of_their_model_file(tmp_path):
    data = [(x, (x[:, 0] > 0).long()) for x in torch.randn(4, 16, 4)]
    checkpoint = Checkpoint(tmp_path, model=tmp_path / "model.safetensors")
    attackers = [byzflow.AttackNode("sign_flip")]
    GossipTraining(Classifier(), data, "complete", "median", f=1, attackers=attackers, checkpoint=checkpoint).train(2)
    assert_equal(load_model(checkpoint.file, Classifier(1)).module.state_dict(), load_file(checkpoint.model))
    with pytest.raises(ModelError, match=r"does not fit.*size mismatch"):
        load_model(checkpoint.file, Classifier(width=5))


def flatten(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


@pytest.mark.parametrize(
    "release", [pytest.param(name, marks=() if name == LATEST_RELEASE else pytest.mark.slow) for name in RELEASES]
)
def test_each_checkpoint_and_kept_round_of_a_release_gives_its_model(release):
    patterns = "flower.safetensors", "federation.safetensors", "*.kept/*.safetensors"
    files = [file for pattern in patterns for file in (FOLDER / release).rglob(pattern)]
    assert files
    for file in files:
        saved = read_state_file(file)
        if "model" in saved:
            expected = {name: torch.as_tensor(array) for name, array in saved["model"].items()}
            assert_equal(load_model(file).module.state_dict(), expected)
            continue
        states = [saved, saved.get("server"), saved.get("state"), *saved.get("nodes", {}).values()]
        vectors = [state["vector"] for state in states if state and "vector" in state]
        if not vectors:  # peers with Trainers
            assert load_model(file, nn.ParameterDict({"w": torch.full((1,), 9.0)})).module["w"] < 0
        elif "layers" in saved.get("metadata", {}):
            assert any(map(flatten(load_model(file).module).equal, vectors)), file
        else:
            module = nn.ParameterList([torch.zeros_like(vectors[0])])
            assert any(map(flatten(load_model(file, module).module).equal, vectors)), file


def test_the_checkpoint_of_a_config_predicts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [f"{age},{'ill' if age > 50 else 'well'}" for age in range(20, 80)]
    Path("patients.csv").write_text("\n".join(["age,label", *rows, *rows]))
    keys = ['data.name = "patients.csv"', 'model.file = "model.safetensors"', 'federation.checkpoint = "run"']
    keys.append('data.person = "row"')
    Path("run.toml").write_text("\n".join(keys))
    settings = config.load("run.toml")
    schemas.find_schema(settings)(settings).train(rounds=2)
    scores = [
        load_model(file).compute_scores({"age": 75}) for file in ("run/federation.safetensors", "model.safetensors")
    ]
    assert torch.equal(*scores)


def test_a_state_without_a_model_and_a_damaged_one_are_refused(tmp_path):
    save_state(file := tmp_path / "state.safetensors", {"center": torch.ones(3)})
    with pytest.raises(ModelError, match="holds no model"):
        load_model(file, make_net())
    file.write_bytes(file.read_bytes()[:-1] + b"\0")
    with pytest.raises(ModelError, match="digest"):
        load_model(file, make_net())


def test_a_folder_or_a_class_is_refused(tmp_path):
    with pytest.raises(ModelError, match="is a folder"):
        load_model(tmp_path)
    with pytest.raises(ModelError, match="class Linear"):
        load_model(tmp_path / "model.safetensors", torch.nn.Linear)
