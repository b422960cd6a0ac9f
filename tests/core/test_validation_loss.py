"""`ValidationLoss` gives the loss that a careful user would compute, for each form of the data and of the weights."""

import os
import pickle
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from itertools import repeat
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import byzflow
from byzflow import ValidationLoss
from byzflow.aggregation.validation import data as validation_data
from byzflow.errors import ByzflowError, ModelError

HUB = Path(sys.prefix) / "hub"  # see tests/flower/hub.txt
X = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def make_net(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 2))


def compute_loss(net, x=X, y=Y):
    with torch.no_grad():
        return pytest.approx(cross_entropy(deepcopy(net).eval()(x), y).item(), rel=1e-5)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


@pytest.mark.parametrize(
    "make_data",
    [
        lambda: (X, Y),
        lambda: (X.double().numpy(), Y.numpy()),
        lambda: {"image": X, "label": Y},
        lambda: TensorDataset(X, Y),
        lambda: Stream(),
        lambda: DataLoader(TensorDataset(X, Y), 99, shuffle=True),
        lambda: ({"image": x, "label": y} for x, y in zip(X.split(7), Y.split(7), strict=True)),
    ],
    ids=["tensors", "arrays", "columns", "dataset", "stream", "unequal batches", "generator"],
)
def test_each_kind_of_data_gives_the_mean_over_its_samples(make_data):
    net, other = make_net(), make_net(1)
    before = deepcopy(net.state_dict())
    loss = ValidationLoss(net, make_data(), cross_entropy)
    assert loss(other.state_dict()) == compute_loss(other)
    assert pickle.loads(pickle.dumps(loss))(other.state_dict()) == loss(other.state_dict())
    assert net.training
    torch.testing.assert_close(net.state_dict(), before)


@pytest.mark.parametrize("wrap", [lambda data: data, lambda data: DataLoader(data, 8, shuffle=True)])
def test_a_large_set_gives_the_same_random_samples_in_each_run(wrap):
    seen = []

    def criterion(outputs, targets):
        seen.extend(targets.tolist())
        return outputs.mean()

    net = make_net()
    for seed in 1, 2:
        state = torch.manual_seed(seed).get_state()
        loss = ValidationLoss(net, wrap(TensorDataset(X, torch.arange(100))), criterion, max_samples=30)
        del seen[30 * (seed - 1) :]  # the constructor's own calls
        loss(net.state_dict())
        assert torch.equal(torch.get_rng_state(), state)
    assert seen[:30] == seen[30:]
    assert len(set(seen)) == 30
    assert 35 < np.mean(seen) < 65


def test_an_endless_stream_is_read_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(validation_data, "MAX_READ_SAMPLES", 1000)
    assert "256 samples" in repr(ValidationLoss(make_net(), repeat((X, Y)), cross_entropy))


def test_each_form_of_the_weights_loads():
    from flwr.app import ArrayRecord

    other = make_net(1)
    loss = ValidationLoss(make_net(), (X, Y), cross_entropy)
    arrays = [array.numpy() for array in other.state_dict().values()]
    parameters = [array.detach().numpy() for array in other.parameters()]
    for weights in ArrayRecord(other.state_dict()), arrays, ArrayRecord(arrays):
        assert loss(weights) == compute_loss(other)
    assert loss(parameters) == loss(dict(other.named_parameters()))
    for prefix in "module.", "_module.", "_orig_mod.module.":
        assert loss({prefix + name: array for name, array in other.state_dict().items()}) == compute_loss(other)
    assert ValidationLoss(nn.DataParallel(make_net()), (X, Y), cross_entropy)(other) == compute_loss(other)


@pytest.mark.parametrize("batch_size", [1, 50])
def test_statistics_that_stay_at_the_clients_are_those_of_mixed_batches(batch_size):
    net = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    net[1].weight.data = torch.tensor([[-2.0, 0, 0, 0], [2, 0, 0, 0]])
    x, y = 100 + X[Y.argsort()], Y.sort().values
    loss = ValidationLoss(net, DataLoader(TensorDataset(x, y), batch_size), cross_entropy)
    expected = cross_entropy(deepcopy(net)(x), y).item()
    assert loss(dict(net.named_parameters())) == pytest.approx(expected, abs=0.03)
    assert loss(net.state_dict()) == compute_loss(net, x, y)


def test_a_frozen_backbone_keeps_its_statistics_and_only_a_trainable_one_warns(caplog):
    net = make_net()
    net(X + 1)
    for is_trainable in False, True:
        net[:3].requires_grad_(is_trainable)
        loss = ValidationLoss(net, (X, Y), cross_entropy)
        for _ in range(2):
            assert loss(net[3].state_dict(prefix="3.")) == compute_loss(net)
        assert caplog.text.count("'0.weight'") == is_trainable


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_compiled_model_uses_the_loaded_weights():
    net, other = make_net(), make_net(1)
    net.forward = torch.compile(net.forward, backend="eager")
    for model in net, torch.compile(make_net(), backend="eager"):
        assert ValidationLoss(model, (X, Y), cross_entropy)(other) == compute_loss(other)


def test_a_forward_that_stays_bound_to_the_users_model_is_refused():
    net = make_net().eval()
    net.forward = lambda inputs, forward=net.forward: forward(inputs)
    with pytest.raises(ModelError, match=r"your own '0\.weight'"):
        ValidationLoss(net, (X, Y), cross_entropy)


def test_lazy_layers_load():
    lazy = nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.Dropout(), nn.LazyLinear(2))
    assert ValidationLoss(lazy, (X, Y), cross_entropy)(make_net()) == compute_loss(make_net())
    assert lazy[0].has_uninitialized_params()


def test_threads_that_share_a_loss_get_their_own_values():
    def criterion(outputs, targets):
        time.sleep(0.001)  # lets another thread run
        return cross_entropy(outputs, targets, reduction="sum")

    loss = ValidationLoss(make_net(), (X, Y), criterion)
    nets = [make_net(seed) for seed in range(8)]
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(loss, nets)) == list(map(loss, nets))


def test_the_error_for_another_target_key_has_a_line_that_works():
    data = [{"rating": Y, "input": X}]
    with pytest.raises(ByzflowError, match="rating") as caught:
        ValidationLoss(make_net(), data, cross_entropy)
    batches = eval(re.search(r"pass (.* in data\])", str(caught.value))[1], {"data": data})
    assert ValidationLoss(make_net(), batches, cross_entropy)(make_net()) == compute_loss(make_net())


def test_a_part_replaces_only_that_part_and_only_for_its_call():
    net, other = make_net(), make_net(1)
    loss = ValidationLoss(net, (X, Y), cross_entropy)
    loss(other.state_dict())
    net[3] = other[3]
    assert loss({"3.weight": other[3].weight, "3.bias": other[3].bias}) == compute_loss(net)


def test_either_name_of_a_tied_weight_loads_it():
    net = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    net[2].weight = net[0].weight
    loss = ValidationLoss(net, (X, Y), cross_entropy)
    nn.init.eye_(net[0].weight)
    assert loss({"0.weight": torch.eye(4)}) == compute_loss(net)
    assert loss({"2.weight": torch.eye(4)}) == compute_loss(net)


def test_a_model_in_half_precision_is_evaluated_in_float32():
    net = make_net().bfloat16()
    loss = ValidationLoss(net, (X, Y), cross_entropy)
    assert loss(net.state_dict()) == compute_loss(deepcopy(net).float())


def test_a_lightning_module_needs_no_criterion():
    from lightning import LightningModule

    class Classifier(LightningModule):
        def __init__(self, seed):
            super().__init__()
            self.net = make_net(seed)

        def training_step(self, batch, batch_idx):
            loss = cross_entropy(self.net(batch[0]), batch[1])
            self.log("loss", loss)
            return {"loss": loss}

    other = Classifier(1)
    assert ValidationLoss(Classifier(0), (X, Y))(other.state_dict()) == compute_loss(other.net)

    class Scaled(Classifier):
        def on_before_batch_transfer(self, batch, dataloader_idx):
            return batch[0] + 1, batch[1]

        def on_after_batch_transfer(self, batch, dataloader_idx):
            return batch[0] / 9, 1 - batch[1] if self.trainer.training else batch[1]

    class Scheduled(Classifier):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch, batch_idx) / self.trainer.max_epochs

    assert ValidationLoss(Scaled(0), (X, Y))(other) == compute_loss(other.net, (X + 1) / 9)
    with pytest.raises(ModelError, match="Trainer"):
        ValidationLoss(Scheduled(0), (X, Y))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"model": nn.Linear}, "torch.nn.Module with weights"),
        ({"criterion": None}, "needs a criterion"),
        ({"criterion": nn.CrossEntropyLoss}, "must be a function"),
        ({"criterion": nn.CrossEntropyLoss(reduction="sum")}, "mean loss"),
        ({"data": (X, Y[:5])}, "one row for each sample"),
        ({"data": (X[:0], Y[:0])}, "at least one sample"),
        ({"data": "data.csv"}, "must be a pair"),
        ({"data": DataLoader(X, 10)}, "no targets"),
        ({"data": (X.log(), Y)}, "finite loss"),
        ({"data": (X, Y, Y)}, "cannot evaluate"),
        ({"model": nn.GRU(4, 2)}, r"outputs\[0\]"),
        ({"model": nn.Linear(4, 1)}, "binary"),
        ({"model": nn.Linear(4, 1), "criterion": lambda out, y: cross_entropy(out, y[:, None].float())}, "binary"),
        ({"max_samples": 0}, "integer >= 1"),
        ({"device": "gpu"}, "such as"),
    ],
)
def test_a_wrong_argument_is_refused_at_once(options, message):
    with pytest.raises(ByzflowError, match=message):
        ValidationLoss(**{"model": make_net(), "data": (X, Y), "criterion": cross_entropy} | options)


@pytest.mark.parametrize(
    ("weights", "message"),
    [({"0.wieght": X}, "no array '0.wieght'.*0.weight"), ({"0.weight": X}, r"\(100, 4\)"), ([X], "fit neither")],
)
def test_weights_of_another_model_are_refused(weights, message):
    with pytest.raises(ModelError, match=message):
        ValidationLoss(make_net(), (X, Y), cross_entropy)(weights)


def test_a_server_says_that_it_needs_the_start():
    net = make_net()
    server = byzflow.RobustServer(server_loss=ValidationLoss(net, (X, Y), cross_entropy))
    models = {site: make_net(site).state_dict() for site in range(3)}
    with pytest.raises(ByzflowError, match="start="):
        server.aggregate(models)
    assert server.aggregate(models, start=net.state_dict()).value.keys() == net.state_dict().keys()


HUB_MODELS = """
import peft, pytest, torch, transformers
from flwr.app import ArrayRecord
from byzflow import ValidationLoss

def make_resnet():
    sizes = {"depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512], "layer_type": "basic"}
    model = transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes))
    model(torch.randn(4, 3, 32, 32) + 1)  # changes the statistics
    return model

def make_bert():
    config = transformers.BertConfig(vocab_size=100, hidden_size=16, num_hidden_layers=1, num_attention_heads=2)
    torch.manual_seed(0)
    model = transformers.BertForSequenceClassification(config)
    return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", target_modules=["value"]))

torch.manual_seed(1)
labels = torch.arange(8) % 2
images, text = {"pixel_values": torch.randn(8, 3, 32, 32)}, {"input_ids": torch.randint(100, (8, 5))}
tuned = make_bert()
for parameter in tuned.parameters():
    if parameter.requires_grad:
        torch.nn.init.normal_(parameter)
resnet = make_resnet()
cases = [
    (make_resnet(), resnet, resnet.state_dict(), images),
    (make_bert(), tuned, peft.get_peft_model_state_dict(tuned), text),
]
for model, other, weights, inputs in cases:
    expected = other.eval()(**inputs, labels=labels).loss.item()
    for criterion in None, torch.nn.functional.cross_entropy:
        loss = ValidationLoss(model, inputs | {"labels": labels}, criterion)
        assert loss(model.state_dict()) != pytest.approx(expected, rel=1e-3)
        assert loss(ArrayRecord(weights)) == pytest.approx(expected, rel=1e-5)
        assert loss([array.numpy() for array in weights.values()]) == pytest.approx(expected, rel=1e-5)
"""


@pytest.mark.slow
@pytest.mark.skipif(not HUB.exists(), reason="transformers and peft are not installed")
@pytest.mark.weekly
def test_a_resnet_18_with_batch_norm_and_a_transformer_with_lora():
    environment = os.environ | {"PYTHONPATH": str(HUB), "HF_HUB_OFFLINE": "1"}
    run = subprocess.run([sys.executable, "-c", HUB_MODELS], env=environment, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
