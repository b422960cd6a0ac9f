"""What `ValidationLoss` gives the model: the right keys of a mapping, and a bounded number of elements."""

import pickle
import re

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from byzflow import ValidationLoss
from byzflow.aggregation.validation import batches as validation_batches
from byzflow.errors import ArgumentError, DataError, SpecError

IMAGE, MASK, BOX = torch.randn(3, 40, 4, generator=torch.Generator().manual_seed(0))
LABEL = (IMAGE[:, 0] > 0).long()
COLUMNS = {"box": BOX, "mask": MASK, "image": IMAGE}
BATCH = COLUMNS | {"label": LABEL}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 2)

    def forward(self, x, mask=None):
        return self.layer(x if mask is None else x + 2 * mask)


class Named(Net):
    def forward(self, image, scale=1.0, mask=None):
        return super().forward(scale * image, mask)


class Open(Net):
    def forward(self, **columns):
        return super().forward(columns["image"], columns["mask"])


class WithLoss(Net):
    def forward(self, image, mask, labels):
        return {"loss": cross_entropy(super().forward(image, mask), labels)}


def compute_loss(model, *inputs):
    return pytest.approx(cross_entropy(Net.forward(model, *inputs), LABEL).item(), rel=1e-5)


@pytest.mark.parametrize("batch", [BATCH, (COLUMNS, LABEL)], ids=["mapping", "pair"])
@pytest.mark.parametrize("kind", [Named, Open])
def test_forward_gets_the_keys_that_it_names(kind, batch):
    model = kind()
    assert ValidationLoss(model, [batch], cross_entropy)(model) == compute_loss(model, IMAGE, MASK)


def test_a_model_with_its_own_loss_gets_the_keys_that_it_names():
    model = WithLoss()
    assert ValidationLoss(model, [BATCH])(model) == compute_loss(model, IMAGE, MASK)


@pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="this torch has no TorchScript")
@pytest.mark.filterwarnings("ignore")  # torch deprecates tracing
def test_a_model_without_a_signature_gets_its_inputs():
    model = Net()
    loss = ValidationLoss(torch.jit.trace(model, (IMAGE, MASK)), BATCH, cross_entropy, inputs=["image", "mask"])
    assert loss(model) == compute_loss(model, IMAGE, MASK)


def test_other_keys_are_refused_with_an_argument_for_each():
    model = Net()  # it names the mask, but not the image
    with pytest.raises(DataError) as raised:
        ValidationLoss(model, BATCH, cross_entropy)
    assert re.findall(r"inputs='(\w+)'", str(raised.value)) == ["box", "mask", "image"]
    loss = ValidationLoss(model, BATCH, cross_entropy, inputs="image")
    assert loss(model) == compute_loss(model, IMAGE)


@pytest.mark.parametrize("kind", [Net, Named, Open])
def test_inputs_go_by_name_or_else_in_their_order(kind):
    model = kind()
    loss = pickle.loads(pickle.dumps(ValidationLoss(model, BATCH, cross_entropy, inputs=["image", "mask"])))
    assert loss(model) == compute_loss(model, IMAGE, MASK)


@pytest.mark.parametrize(
    ("data", "criterion", "inputs", "error"),
    [
        (BATCH, cross_entropy, "imgae", DataError),
        ((IMAGE, LABEL), cross_entropy, "image", DataError),
        (BATCH, cross_entropy, 0, ArgumentError),
        (BATCH, None, "image", SpecError),
    ],
)
def test_inputs_are_never_ignored(data, criterion, inputs, error):
    with pytest.raises(error, match="inputs"):
        ValidationLoss(Net(), data, criterion, inputs=inputs)


@pytest.mark.parametrize(
    "make_data",
    [
        lambda: (IMAGE, LABEL),
        lambda: torch.utils.data.Subset(TensorDataset(IMAGE, LABEL), range(40)),
        lambda: zip(IMAGE, LABEL, strict=True),
        lambda: DataLoader(TensorDataset(IMAGE, LABEL), 1),
    ],
    ids=["pair", "dataset", "samples", "single rows for batch statistics"],
)
def test_a_batch_is_limited_by_its_elements(make_data, monkeypatch):
    monkeypatch.setattr(validation_batches, "MAX_BATCH_ELEMENTS", 50)
    sizes = []
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    model.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    loss = ValidationLoss(model, make_data(), cross_entropy)
    assert loss(model) == pytest.approx(cross_entropy(model[1](model[0].eval()(IMAGE)), LABEL).item(), rel=1e-5)
    loss(dict(model.named_parameters()))
    assert max(sizes) == 10
