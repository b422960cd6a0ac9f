"""`ValidationLoss` keeps batches that mean something, and only warns of what may be right."""

from copy import deepcopy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.functional import cross_entropy

from byzflow import ValidationLoss

X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
GRADES = torch.arange(120) % 2 + torch.arange(120) // 40
QUERIES = list(zip(X.split(20), GRADES.split(20), strict=True))
LABELS = torch.arange(120) % 2


def compare_pairs(outputs, grades):
    is_better = grades[:, None] > grades
    return (functional.softplus(outputs.T - outputs) * is_better).sum() / is_better.sum().clamp(min=1)


def compute_cox_loss(outputs, grades):
    risks = outputs.squeeze(-1)
    return -((risks - risks.logcumsumexp(-1)) * grades).sum() / grades.sum().clamp(min=1)


def compute_rmse(outputs, grades):
    return functional.mse_loss(outputs.squeeze(-1), grades.float()).sqrt()


def compute_dice(outputs, grades):
    shares = outputs.squeeze(-1).sigmoid()
    return 1 - 2 * (shares * grades).sum() / (shares + grades).sum()


INTERACTING = {
    "pairs": compare_pairs,
    "Cox": compute_cox_loss,
    "RMSE": compute_rmse,
    "Dice": compute_dice,
    "points and pairs": lambda out, y: compute_rmse(out, y) ** 2 + 0.1 * compare_pairs(out, y),
    "centred targets": lambda out, y: compute_rmse(out, y - y.float().mean()) ** 2,
}


def run_loop(model, batches, criterion):
    return pytest.approx(sum(criterion(model(x), y).item() for x, y in batches) / len(batches), rel=1e-5)


def check_warning(caplog, text):
    (message,) = caplog.messages
    assert text in message
    assert "plain function" in message


@pytest.mark.parametrize("criterion", INTERACTING.values(), ids=INTERACTING)
def test_rows_that_interact_stay_in_their_batches(criterion, caplog):
    model = nn.Linear(4, 1)
    for batches in QUERIES, QUERIES[:1]:
        assert ValidationLoss(model, batches, criterion)(model) == run_loop(model, batches, criterion)
    assert not caplog.messages


def test_a_choice_of_many_queries_has_whole_ones():
    model = nn.Linear(4, 1)
    loss = ValidationLoss(model, QUERIES[:1] * 30, compare_pairs, max_samples=50)
    assert loss(model) == run_loop(model, QUERIES[:1], compare_pairs)
    assert "60 samples" in repr(loss)


def test_queries_are_not_shuffled_for_batch_statistics():
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    value = ValidationLoss(model, QUERIES, compare_pairs)(dict(model.named_parameters()))
    assert value == run_loop(model, QUERIES, compare_pairs)


def test_a_pair_of_tensors_has_no_batches_to_keep():
    model = nn.Linear(4, 1)
    assert ValidationLoss(model, (X, GRADES), compute_rmse)(model) == run_loop(model, [(X, GRADES)], compute_rmse)


def test_sorted_batches_are_mixed_if_whole_ones_miss_the_class_shares(caplog):
    model = nn.Linear(4, 2)
    model.register_forward_pre_hook(lambda module, inputs: inputs[0] - inputs[0].mean())
    batches = [(X, torch.full((120,), number // 9)) for number in range(10)]
    assert "50 samples" in repr(ValidationLoss(model, batches, cross_entropy, max_samples=50))
    check_warning(caplog, "max_samples=1200")


def test_an_intended_broadcast_only_warns(caplog):
    def contrast(outputs, targets):
        return cross_entropy(-(outputs[:, None] - targets).square().sum(-1), torch.arange(len(outputs)))

    model, batches = nn.Linear(4, 4), [(x, x) for x in X.split(40)]
    assert ValidationLoss(model, batches, contrast)(model) == run_loop(model, batches, contrast)
    check_warning(caplog, "broadcasts")


def test_a_listwise_cross_entropy_only_warns(caplog):
    model = nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))
    batches = [(x, y.float()) for x, y in QUERIES]
    assert ValidationLoss(model, batches, cross_entropy)(model) == run_loop(model, batches, cross_entropy)
    check_warning(caplog, "binary")


def test_a_criterion_may_read_a_parameter_of_the_users_model(caplog):
    model = nn.Linear(4, 2)
    model.temperature = nn.Parameter(torch.tensor(2.0), requires_grad=False)

    def criterion(outputs, targets):
        return cross_entropy(outputs / model.temperature, targets)

    assert ValidationLoss(model, (X, LABELS), criterion)(model) == run_loop(model, [(X, LABELS)], criterion)
    check_warning(caplog, "'temperature'")


@pytest.mark.parametrize("criterion", [functional.mse_loss, functional.binary_cross_entropy], ids=["NaN", "error"])
def test_the_first_weights_may_fill_a_buffer(criterion, caplog):
    model = nn.Sequential(nn.Linear(4, 1), nn.Sigmoid())
    model.register_buffer("scale", torch.zeros(4))
    model.register_forward_pre_hook(lambda module, inputs: inputs[0] / module.scale)
    data = X, LABELS[:, None].float()
    loss = ValidationLoss(model, data, criterion)
    model.scale += 2
    assert loss(model) == run_loop(model, [data], criterion)
    check_warning(caplog, "ValidationLoss")


def test_a_criterion_in_data_parallel_is_treated_as_its_module():
    class OwnLoss(nn.Module):
        def forward(self, outputs, targets):
            return cross_entropy(outputs[0], targets)

    model = nn.Linear(4, 2)
    expected = run_loop(model, [(X, LABELS)], cross_entropy)
    model.register_forward_hook(lambda module, inputs, outputs: (outputs, outputs))
    assert ValidationLoss(model, (X, LABELS), nn.DataParallel(OwnLoss()))(model) == expected
    model = nn.Linear(4, 1)
    expected = run_loop(model, [(X, X[:, :1])], nn.MSELoss())
    assert ValidationLoss(model, (X, X[:, 0]), nn.DataParallel(nn.MSELoss()))(model) == expected


class NetWithFrozenNorm(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)
        self[0].eval()
        return self


@pytest.mark.parametrize("way", ["weights and mode", "layer", "train", "not frozen"])
def test_a_frozen_norm_keeps_its_statistics(way):
    model = (NetWithFrozenNorm if way == "train" else nn.Sequential)(nn.BatchNorm1d(4), nn.Linear(4, 2))
    model[0].requires_grad_(way != "weights and mode")
    if way != "train":
        (model[0] if way == "layer" else model).eval()
    data = 3 + 3 * X[:60], LABELS[:60]
    value = ValidationLoss(model, data, cross_entropy)(dict(model.named_parameters()))
    assert value == run_loop(model.train(way == "not frozen"), [data], cross_entropy)


@pytest.mark.parametrize("frozen", ["backbone", "trained norm"])
def test_reset_statistics_count_for_frozen_layers_in_evaluation_mode(frozen):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)).eval()
    (model[:2] if frozen == "backbone" else model[1]).requires_grad_(False)
    model[1].bias.fill_(frozen == "trained norm")
    model[1].reset_running_stats()
    data = 3 + 3 * X[:60], LABELS[:60]
    value = ValidationLoss(model, data, cross_entropy)(dict(model.named_parameters()))
    assert value == run_loop(model.train(), [data], cross_entropy)


def test_single_rows_are_joined_for_batch_statistics():
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    x, y = 3 + 3 * X[:30], X[:30, 0]
    loss = ValidationLoss(model, list(zip(x.split(1), y.split(1), strict=True)), compute_rmse)
    assert loss(dict(model.named_parameters())) == run_loop(model, [(x, y)], compute_rmse)


@pytest.mark.parametrize("add_noise", [functional.dropout, lambda x: x + torch.randn_like(x)], ids=["dropout", "noise"])
@pytest.mark.parametrize(("outputs", "criterion", "kept"), [(4, cross_entropy, 50), (1, compare_pairs, 120)])
def test_the_batch_of_a_random_model_is_split_if_its_loss_adds_rows(add_noise, outputs, criterion, kept, caplog):
    model = nn.Linear(4, outputs)
    model.register_forward_pre_hook(lambda module, inputs: add_noise(inputs[0]))
    assert f"{kept} samples" in repr(ValidationLoss(model, [(X, GRADES)], criterion, max_samples=50))
    assert ["max_samples=120" in message for message in caplog.messages] == ([True] if kept == 120 else [])


class MergingLinear(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.requires_grad_(False)
        self.adapter = nn.Parameter(torch.zeros(2, 4))

    def train(self, mode=True):
        if mode != self.training:
            self.weight.data += -self.adapter.data if mode else self.adapter.data
        return super().train(mode)


@pytest.mark.parametrize("is_training", [True, False])
def test_an_adapter_that_merges_in_eval_gets_its_own_loss(is_training):
    model = MergingLinear().train(is_training)
    loss = ValidationLoss(model, (X, LABELS), cross_entropy)
    measure = partial(run_loop, batches=[(X, LABELS)], criterion=cross_entropy)
    for _ in range(2):
        client = deepcopy(model).train()
        nn.init.normal_(client.adapter)
        value = loss({"adapter": client.adapter})
        loss({"adapter": torch.full((2, 4), torch.nan)})
        assert loss({"adapter": client.adapter}) == value
        assert loss(client.state_dict()) == value == measure(client.eval())
        assert loss(client.state_dict()) == measure(client)  # now merged


def test_single_samples_stay_apart_if_their_loss_would_broadcast():
    model = nn.Sequential(nn.BatchNorm1d(1))
    samples = list(zip(X[:, :1].split(1), X[:, 0].split(1), strict=True))
    loss = ValidationLoss(model, samples, lambda outputs, targets: (outputs - targets).square().mean())
    assert loss(dict(model.named_parameters())) < 1e-6


def test_a_whole_batch_above_max_samples_gets_a_warning(caplog):
    model = nn.Linear(4, 1)
    loss = ValidationLoss(model, [(X, GRADES)], compute_rmse, max_samples=50)
    assert loss(model) == run_loop(model, [(X, GRADES)], compute_rmse)
    check_warning(caplog, "max_samples=120")


def test_first_weights_that_overflow_are_no_sign_of_interacting_rows():
    model = nn.Linear(4, 1)
    nn.init.ones_(model.weight)
    batches = list(zip((1000 * X.abs()).split(20), X[:, :1].abs().split(20), strict=True))
    assert "50 samples" in repr(ValidationLoss(model, batches, nn.PoissonNLLLoss(), max_samples=50))


@pytest.mark.medium
@pytest.mark.parametrize("max_samples", [120, 240, 1000])
def test_a_loss_that_balances_each_batch_gets_mixed_batches_from_a_sorted_loader(max_samples):
    def balance_classes(outputs, labels):
        losses = cross_entropy(outputs, labels, reduction="none")
        return torch.stack([losses[labels == label].mean() for label in labels.unique()]).mean()

    labels = (torch.arange(240) >= 208).long()
    batches = list(zip((torch.randn(240, 1) + labels[:, None]).split(32), labels.split(32), strict=True))
    best = {"weight": torch.tensor([[0.0], [1.0]]), "bias": torch.tensor([0.0, -0.5])}
    blind = {"weight": torch.zeros(2, 1), "bias": torch.tensor([0.0, -2.0])}
    for _ in range(5):
        loss = ValidationLoss(nn.Linear(1, 2), batches, balance_classes, max_samples=max_samples)
        assert loss(best) < loss(blind)


def test_the_batches_of_metric_learning_keep_their_positive_pairs():
    def compute_hardest_triplets(outputs, labels):
        distances = torch.cdist(outputs, outputs)
        is_same = labels[:, None] == labels
        return ((distances * is_same).amax(1) - (distances + 1e6 * is_same).amin(1) + 1).relu().mean()

    batches = list(zip(X.split(20), (torch.arange(120) // 2).split(20), strict=True))
    model = nn.Linear(4, 3)
    loss = ValidationLoss(model, batches, compute_hardest_triplets)
    assert loss(model.state_dict()) == run_loop(model, batches, compute_hardest_triplets)
