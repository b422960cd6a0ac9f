"""`ValidationLoss` equals a plain loop over representative samples, or its constructor refuses or doubts the setup."""

import random
import weakref
from contextlib import nullcontext, suppress
from functools import partial
from itertools import combinations, product

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.data import DataLoader, Subset, default_collate

from byzflow import ValidationLoss
from byzflow.errors import ByzflowError

MAX_SAMPLES = 80
STEPS = 5
WEIGHTS = torch.tensor([1.0, 4.0, 9.0])
weighted_entropy = partial(cross_entropy, weight=WEIGHTS)
SEEN = []


def compute_squared_error(outputs, targets):
    return mse_loss(outputs.squeeze(1), targets)


def weight_by_hand(outputs, targets):
    return (cross_entropy(outputs, targets, reduction="none") * WEIGHTS[targets]).sum() / WEIGHTS[targets].sum()


# Each has the number of outputs, the user's criterion, and the right one. Without that, it is refused or doubted.
CRITERIA = {
    "weighted": (3, nn.CrossEntropyLoss(WEIGHTS), weighted_entropy),
    "step": (3, None, weighted_entropy),
    "by hand": (3, weight_by_hand, weighted_entropy),
    "masked": (3, lambda out, y: cross_entropy(out, y, ignore_index=0), partial(cross_entropy, ignore_index=0)),
    "column": (1, nn.MSELoss(), compute_squared_error),
    "squeezed": (1, compute_squared_error, compute_squared_error),
    "binary": (1, nn.BCEWithLogitsLoss(), lambda out, y: binary_cross_entropy_with_logits(out.squeeze(1), y)),
    "broadcast": (1, lambda out, y: (out - y).square().mean(), None),
    "wrapped broadcast": (1, lambda out, y: mse_loss(out, y), None),
    "one output": (1, cross_entropy, None),
}
BATCHED = ("loader", "shuffled", "single", "batches", "named")
KINDS = ("tensors", "dataset", "samples", "generator", *BATCHED)
LAYOUTS = ("vectors", "batch first", "time first", "sorted lengths")


class Net(nn.Module):
    """The first feature is the sample's number, which it records."""

    def __init__(self, layout, width):
        super().__init__()
        self.layout = layout
        self.rnn = nn.RNN(3, 3, batch_first=layout != "time first")
        self.head = nn.Linear(3, width)

    def forward(self, inputs):
        numbers, features = inputs[..., 0], inputs[..., 1:]
        SEEN.extend(numbers.unique().long().tolist())
        if self.layout == "vectors":
            return self.head(features)
        if self.layout == "sorted lengths":
            packed = pack_padded_sequence(features, STEPS - numbers[:, 0].long() % STEPS, batch_first=True)
            return self.head(self.rnn(packed)[1][0])
        return self.head(self.rnn(features)[0]).transpose(1, 2)

    def training_step(self, batch):
        inputs, targets = (batch["x"], batch["label"]) if isinstance(batch, dict) else batch
        return weighted_entropy(self(inputs), targets)


def collate(layout, samples):
    if layout == "sorted lengths":
        samples = sorted(samples, key=lambda sample: sample[0][0, 0] % STEPS)
    return [part.transpose(0, 1) if layout == "time first" else part for part in default_collate(samples)]


def make_data(kind, layout, x, y):
    samples = list(zip(x, y, strict=True))
    loader = DataLoader(samples, 1 if kind == "single" else 16, kind == "shuffled", collate_fn=partial(collate, layout))
    if kind == "named":
        return ({"x": x, "label": y, "file": ["a.png"] * len(x)} for x, y in loader)
    if kind == "batches":
        return list(loader)
    others = {
        "tensors": (x, y),
        "dataset": Subset(samples, range(len(x))),
        "samples": samples,
        "generator": iter(samples),
    }
    return others.get(kind, loader)


def draw_setups():
    """Yield setups that cover each valid pair of values."""
    setups = list(product(KINDS, LAYOUTS, CRITERIA, (70, 200)))
    random.Random(0).shuffle(setups)
    covered = set()
    for min_new in 4, 2, 1:
        for setup in setups:
            pairs = set(combinations(setup, 2))
            is_valid = "by hand" not in setup or "vectors" in setup  # sequences give only the mean over batches
            if is_valid and len(pairs - covered) >= min_new:
                covered |= pairs
                yield setup


@pytest.mark.sweep(quick=11)
@pytest.mark.filterwarnings("ignore:Using a target size")
@pytest.mark.parametrize(("kind", "layout", "name", "size"), list(draw_setups()))
def test_the_value_is_that_of_a_plain_loop(kind, layout, name, size, caplog):
    torch.manual_seed(0)
    width, criterion, reference = CRITERIA[name]
    x = torch.randn(size, 4) if layout == "vectors" else torch.randn(size, STEPS, 4)
    x.transpose(0, -1)[0] = torch.arange(size)
    y = torch.rand(size, STEPS) if "first" in layout else torch.rand(size)
    if layout != "sorted lengths":
        y = y.sort(0).values
    if width > 1:
        y = (3 * y**2).long()
    build = partial(
        ValidationLoss, Net(layout, width), make_data(kind, layout, x, y), criterion, max_samples=MAX_SAMPLES
    )
    if kind == "single" and "broadcast" in name and layout != "time first":  # harmless with one sample
        reference = compute_squared_error
    lacks_collate = layout in ("time first", "sorted lengths") and kind not in BATCHED
    if name == "one output" or (lacks_collate and layout == "sorted lengths"):
        with pytest.raises(ByzflowError):
            build()
        return
    if reference is None or lacks_collate:
        with suppress(ByzflowError) if lacks_collate else nullcontext():  # the wrong axis may also fail
            build()
            assert caplog.text.count("plain function") == 1
        return
    loss, other = build(), Net(layout, width)
    SEEN.clear()
    value = loss(other.state_dict())
    rows = list(SEEN)
    assert len(rows) == len(set(rows))
    assert min(size, MAX_SAMPLES) <= len(rows) < MAX_SAMPLES + 16
    singles = [collate(layout, [(x[row], y[row])]) for row in rows]
    outputs = torch.cat([other(inputs) for inputs, _ in singles])
    assert value == pytest.approx(reference(outputs, torch.cat([targets for _, targets in singles])).item(), rel=1e-5)


@pytest.mark.parametrize("kind", ["tensors", "dataset", "samples", "named"])
def test_each_class_keeps_its_share_and_one_sample(kind, caplog):
    x = torch.arange(1000.0)[:, None].repeat(1, 4)
    y = torch.arange(3).repeat_interleave(torch.tensor([800, 198, 2]))
    net = Net("vectors", 3)
    loss = ValidationLoss(net, make_data(kind, "vectors", x, y), max_samples=51)
    SEEN.clear()
    loss(net)
    assert y[SEEN].bincount().tolist() == [40, 10, 1]
    assert "class 2" in caplog.text
    assert "max_samples" in caplog.text


@pytest.mark.parametrize(("width", "criterion", "num_rare"), [(1, nn.L1Loss(), 10), (41, cross_entropy, 40)])
def test_outliers_and_a_long_tail_are_not_balanced(width, criterion, num_rare):
    x = torch.arange(1000.0)[:, None].repeat(1, 4)
    y = (num_rare - torch.arange(1000)).clamp(min=0)
    net = Net("vectors", width)
    loss = ValidationLoss(net, (x, y), criterion, max_samples=50)
    SEEN.clear()
    loss(net)
    assert y[SEEN].count_nonzero() < 5


def test_whole_batches_of_sorted_classes_get_a_warning(caplog):
    x = torch.arange(1000.0)[:, None, None].repeat(1, STEPS, 4)
    samples = list(zip(x, (torch.arange(1000) >= 900).long(), strict=True))
    loader = DataLoader(samples, 100, collate_fn=partial(collate, "sorted lengths"))
    ValidationLoss(Net("sorted lengths", 3), loader, max_samples=100)
    assert "max_samples=1000" in caplog.text


def test_the_sorted_batches_of_a_random_classifier_are_split():
    net = nn.Linear(4, 2)
    net.register_forward_hook(lambda module, inputs, outputs: outputs + torch.randn_like(outputs))
    batches = [(torch.randn(100, 4), torch.full((100,), number // 9)) for number in range(10)]
    assert "50 samples" in repr(ValidationLoss(net, batches, cross_entropy, max_samples=50))


class RecurrenceOverSamples(nn.Module):
    def __init__(self, features):
        super().__init__()
        self.rnn = nn.RNN(features, 3)

    def forward(self, inputs):
        return self.rnn(inputs)[0].reshape(len(inputs), -1, 3).mean(1)


@pytest.mark.parametrize("shape", [(300,), (300, 2)], ids=["features", "windows"])
@pytest.mark.parametrize("is_one_hot", [False, True])
@pytest.mark.parametrize("kind", ["tensors", "loader"])
def test_a_recurrence_over_the_samples_keeps_them_all(kind, is_one_hot, shape):
    x, y = torch.randn(128, *shape), torch.arange(128) // 43
    y = torch.eye(3)[y] if is_one_hot else y
    net = RecurrenceOverSamples(shape[-1])
    batches = list(zip(x.split(64), y.split(64), strict=True))
    expected = sum(cross_entropy(net(inputs), targets).item() for inputs, targets in batches) / 2
    data = (x, y) if kind == "tensors" else DataLoader(list(zip(x, y, strict=True)), 64)
    assert ValidationLoss(net, data, cross_entropy)(net) == pytest.approx(expected)


@pytest.mark.parametrize("rows", ["random", "ordered"])
def test_sorted_classes_are_shuffled_for_batch_statistics_or_get_a_warning(rows, caplog):
    y = torch.arange(128) // 64
    x = torch.eye(2)[y] + 0.1 * torch.randn(128, 2)
    net = nn.BatchNorm1d(2)
    disturb = torch.randn_like if rows == "random" else partial(torch.cumsum, dim=0)
    net.register_forward_hook(lambda module, inputs, outputs: outputs + 0.01 * disturb(outputs))
    value = ValidationLoss(net, make_data("loader", "vectors", x, y), cross_entropy)(dict(net.named_parameters()))
    assert (value < 0.3) == (rows == "random")
    assert ("sorted by class" in caplog.text) == (rows == "ordered")


def test_a_list_of_scores_may_have_a_distribution_as_its_target():
    net = nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))
    lists = [(torch.randn(10, 4), torch.randn(10).softmax(0)) for _ in range(3)]
    expected = sum(cross_entropy(net(x), y).item() for x, y in lists) / 3
    assert ValidationLoss(net, lists, cross_entropy)(net) == pytest.approx(expected)


def test_a_loss_that_compares_the_samples_of_a_batch_keeps_its_batches():
    def contrast(outputs, targets):
        return cross_entropy(outputs @ outputs.T, torch.arange(len(outputs)))

    net = nn.Linear(4, 3)
    batches = [(torch.randn(8, 4), torch.full((8,), label)) for label in range(3)]
    expected = sum(contrast(net(x), y).item() for x, y in batches) / 3
    assert ValidationLoss(net, batches, contrast)(net) == pytest.approx(expected)


def test_the_logits_of_a_language_model_are_freed_after_each_batch():
    logits = []

    def criterion(outputs, targets):
        assert len(outputs) <= 8
        assert all(earlier() is None for earlier in logits)
        logits.append(weakref.ref(outputs))
        return cross_entropy(outputs.flatten(0, 1), targets.flatten())

    net = nn.Embedding(30, 30)
    loss = ValidationLoss(net, [(text, text) for text in torch.randint(30, (40, 8, 5))], criterion)
    logits.clear()
    loss(net)
    assert len(logits) == 32
