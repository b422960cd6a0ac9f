"""`ValidationLoss` accepts the models and datasets that an app has before its first round."""

import pytest
import torch
from lightning import LightningModule
from lightning.pytorch.trainer.states import RunningStage
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, Subset

from byzflow import ValidationLoss
from byzflow.errors import ModelError

X = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(100) % 2


def test_a_zero_model_may_have_unscaled_inputs():
    model = nn.Linear(8, 1, bias=False)
    nn.init.zeros_(model.weight)
    loss = ValidationLoss(model, (torch.full((200, 8), 1e4), torch.ones(200, 1)), nn.PoissonNLLLoss())
    assert loss(model) == pytest.approx(1)


def test_a_subset_is_not_decoded_for_its_classes():
    reads = []

    class Images(Dataset):
        targets = [0, 1] * 2000

        def __len__(self):
            return len(self.targets)

        def __getitem__(self, row):
            reads.append(row)
            return torch.ones(3), self.targets[row]

    ValidationLoss(nn.Linear(3, 2), Subset(Images(), range(1, 3000)), nn.CrossEntropyLoss())
    assert len(reads) < 400


def test_pretrained_statistics_stay_until_they_are_reset(caplog):
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    x, y = torch.arange(30.0).reshape(10, 3), torch.arange(10) % 2
    model(x)
    for is_reset in False, True:
        value = ValidationLoss(model.train(), (x, y), cross_entropy)(dict(model.named_parameters()))
        assert value == pytest.approx(cross_entropy(model.train(is_reset)(x), y).item())
        assert caplog.text.count("reset_running_stats()") == 1
        model[1].reset_running_stats()


@pytest.mark.parametrize("key", [0, "class"])
def test_a_dataset_may_have_nested_targets(key):
    model = nn.Linear(4, 2)
    samples = [(x, {key: y} if key else (y, y)) for x, y in zip(X, Y, strict=True)]
    loss = ValidationLoss(model, Subset(samples, range(100)), lambda out, targets: cross_entropy(out, targets[key]))
    assert loss(model) == pytest.approx(cross_entropy(model(X), Y).item())


@pytest.mark.parametrize("sizes", [[5] * 20, [10, 20, 70]])
def test_a_model_may_take_one_bag_of_rows_at_a_time(sizes):
    model = nn.Linear(4, 2)
    model.register_forward_hook(lambda module, inputs, outputs: outputs.mean(0))
    bags = list(zip(X.split(sizes), Y, strict=False))
    expected = torch.stack([cross_entropy(model(x), y) for x, y in bags]).mean()
    assert ValidationLoss(model, bags, cross_entropy, max_samples=20)(model) == pytest.approx(expected.item())


def test_a_recurrence_over_the_samples_only_warns(caplog):
    model = nn.LSTM(4, 2)
    loss = ValidationLoss(model, (X, Y), lambda outputs, targets: cross_entropy(outputs[0], targets))
    outputs = torch.cat([model(x)[0] for x in X.split(64)])
    assert loss(model) == pytest.approx(cross_entropy(outputs, Y).item())
    assert "order of the rows" in caplog.text


def test_a_batch_hook_may_read_the_stage_but_no_data_module():
    class Module(LightningModule):
        def on_after_batch_transfer(self, batch, index):
            return self.trainer.datamodule.augment(batch) if self.trainer.state.stage == self.stage else batch

        def forward(self, x):
            return self.layer(x)

    model = Module()
    model.layer = nn.Linear(4, 2)
    model.stage = RunningStage.TRAINING
    assert ValidationLoss(model, (X, Y), cross_entropy)(model) == pytest.approx(cross_entropy(model(X), Y).item())
    model.stage = RunningStage.VALIDATING
    with pytest.raises(ModelError, match=r"trainer\.datamodule"):
        ValidationLoss(model, (X, Y), cross_entropy)


def test_a_batch_hook_may_assign_to_its_batch_and_is_named_if_it_fails():
    class Module(LightningModule):
        def on_after_batch_transfer(self, batch, index):
            self.print(self.logger)
            batch[0] = self.scale * batch[0]
            return batch

        def forward(self, x):
            return self.layer(x)

    model = Module()
    model.layer = nn.Linear(4, 2)
    with pytest.raises(ModelError, match=r"batch hook .*'scale'"):
        ValidationLoss(model, (X, Y), cross_entropy)
    model.scale = 2
    expected = cross_entropy(model(2 * X), Y).item()
    assert ValidationLoss(model, (X, Y), cross_entropy)(model) == pytest.approx(expected)
