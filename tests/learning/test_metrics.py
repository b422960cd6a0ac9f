"""Metrics equal those of scikit-learn, and the losses of a task train its models."""

import math

import numpy as np
import pytest
import torch
from sklearn import metrics as reference
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.utils.class_weight import compute_class_weight
from torch import nn

from byzflow.common.metric_names import compute_metric_median
from byzflow.errors import ByzflowError
from byzflow.learning import make_model
from byzflow.learning.learner import Learner
from byzflow.learning.steps.metrics import MAX_DETAILED_CLASSES, compute_metrics, evaluate, list_metric_names
from byzflow.learning.task import Task, compute_balanced_weights, resolve_class_weights
from byzflow.learning.together import _compute_next_gradients


def draw_scores_and_labels(classes, present, ties, n=1500):
    generator = torch.Generator().manual_seed(classes)
    y = torch.tensor(present)[(torch.rand(n, generator=generator) ** 3 * len(present)).long()]
    scores = torch.randn(n, classes, generator=generator) + nn.functional.one_hot(y, classes)
    return (scores[torch.randint(7, (n,), generator=generator)] if ties else scores), y


@pytest.mark.sweep(quick=3)
@pytest.mark.filterwarnings("ignore:y_pred contains classes not in y_true")
@pytest.mark.parametrize("ties", [False, True])
@pytest.mark.parametrize(("classes", "present"), [(2, [0, 1]), (3, [0, 1, 2]), (5, [3, 0, 1]), (4, [1, 3])])
def test_classification_equals_scikit_learn(classes, present, ties):
    scores, y = draw_scores_and_labels(classes, present, ties)
    before = scores.clone()
    predicted, probabilities = scores.argmax(1), scores.double().softmax(1)
    recalls = reference.recall_score(y, predicted, labels=present, average=None)
    expected = {
        "accuracy": reference.accuracy_score(y, predicted),
        "loss": reference.log_loss(y, probabilities, labels=range(classes)),
        "balanced_accuracy": reference.balanced_accuracy_score(y, predicted),
        "auc": np.mean([reference.roc_auc_score(y == label, probabilities[:, label]) for label in present]),
        **{f"recall/{label}": recall for label, recall in zip(present, recalls, strict=True)},
    }
    assert evaluate(nn.Identity(), (scores, y)) == pytest.approx(expected, abs=1e-5)
    assert torch.equal(scores, before)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_a_model_that_never_finds_the_rare_class(dtype):
    y, task = (torch.arange(100) < 5).long(), Task(("healthy", "ill"))
    metrics = compute_metrics([(torch.zeros(100, 2, dtype=dtype), y)], task)
    assert tuple(metrics) == list_metric_names(task)
    del metrics["loss"]
    assert metrics == {"accuracy": 0.95, "balanced_accuracy": 0.5, "auc": 0.5, "recall/healthy": 1, "recall/ill": 0}


def test_nan_outputs_are_wrong_and_have_no_auc():
    scores, y = torch.tensor([[math.nan, 0], [1, 0], [0, math.nan], [0, 1]]), torch.tensor([0, 0, 1, 1])
    metrics = compute_metrics([(scores, y)], Task())
    assert [name for name, value in metrics.items() if math.isnan(value)] == ["loss", "auc"]
    assert {metrics[name] for name in ("accuracy", "balanced_accuracy", "recall/0", "recall/1")} == {0.5}
    assert all(map(math.isnan, compute_metrics([(scores[:, :1], y.float())], Task(regression=True)).values()))


def test_metrics_that_the_targets_do_not_define_are_missing():
    ones = torch.ones(4, dtype=torch.long)
    assert compute_metrics([(torch.eye(4), ones)], Task()).keys() == {
        "accuracy",
        "loss",
        "balanced_accuracy",
        "recall/1",
    }
    assert compute_metrics([(torch.ones(4, 1), ones.float())], Task(regression=True)).keys() == {"loss", "rmse", "mae"}
    assert compute_metrics([], Task(regression=True)).keys() == {"r2", "loss"}


def test_an_ignored_label_is_no_class():
    metrics = compute_metrics([(torch.eye(3), torch.tensor([0, 1, -100]))], Task())
    assert (metrics["accuracy"], metrics["balanced_accuracy"], metrics["auc"]) == (2 / 3, 1, 1)


def test_targets_of_a_loss_of_the_user_need_not_be_classes():
    def sum_outputs(outputs, y):
        return outputs.sum()

    assert compute_metrics([(torch.ones(2, 1), torch.tensor([0, 10**15]))], Task(), sum_outputs) == {
        "accuracy": 0.5,
        "loss": 2,
    }
    assert compute_metrics([(torch.eye(2), torch.tensor([False, True]))], Task(), sum_outputs)["auc"] == 1


def test_brief_metrics_and_many_classes_have_auc_only_as_their_score():
    few, many = (torch.eye(3), torch.arange(3)), (torch.eye(MAX_DETAILED_CLASSES + 1)[:3], torch.arange(3))
    assert (
        tuple(compute_metrics([few], Task(), brief=True))
        == tuple(compute_metrics([many], Task()))
        == list_metric_names(Task())[:3]
    )
    assert (
        compute_metrics([few], Task(score="auc"), brief=True).keys()
        == compute_metrics([many], Task(score="auc")).keys()
    )
    assert compute_metrics([many], Task(score="auc"))["auc"] == 1


def test_names_of_classes_are_printable_and_differ():
    task = Task(("a\nb", "a b", "\x1b[2J"))
    names = [task.class_name(label) for label in range(3)]
    assert len(set(names)) == 3
    assert all(name.isprintable() for name in names)


def test_nan_is_the_worst_value_in_a_median():
    for values in ([math.nan, 1.0, 2.0], [1.0, math.nan, 2.0], [2.0, 1.0, math.nan]):
        assert (compute_metric_median("auc", values), compute_metric_median("loss", values)) == (1, 2)


def train_linear_learner(task, x, y, outputs):
    learner = Learner(make_model("softmax", (3,), outputs), (x, y), task=task, batch_size=len(y), lr=0.5, momentum=0.8)
    learner.train(120)
    return learner


@pytest.mark.medium
def test_regression_equals_scikit_learn():
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(200, 3, generator=generator)
    prices = 1000 + 50 * (x @ torch.tensor([1.0, -2, 0.5]) + torch.randn(200, generator=generator))
    y, predicted = (prices - 1000) / 100, LinearRegression().fit(x, prices).predict(x)
    mse = reference.mean_squared_error(prices, predicted)
    expected = {
        "r2": reference.r2_score(prices, predicted),
        "loss": mse / 100**2 / 2,
        "rmse": math.sqrt(mse),
        "mae": reference.mean_absolute_error(prices, predicted),
    }
    assert train_linear_learner(Task(regression=True, scale=100), x, y, 1).evaluate((x, y)) == pytest.approx(
        expected, rel=1e-4
    )


@pytest.mark.medium
def test_balanced_weights_equal_scikit_learn():
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(300, 3, generator=generator)
    y = (x[:, 0] + 2 * torch.randn(300, generator=generator) > 3).long()
    weights = compute_balanced_weights(torch.bincount(y).tolist())
    assert weights == pytest.approx(compute_class_weight("balanced", classes=np.arange(2), y=y.numpy()))
    assert compute_balanced_weights([3, 0, 1]) == (4 / 6, 1, 2)
    pooled = LogisticRegression(alpha=1e-9, class_weight="balanced", tol=1e-8).fit(x, y)
    module = train_linear_learner(Task(class_weights=weights), x, y, 2).module
    assert module(x).softmax(1).detach().numpy() == pytest.approx(pooled.predict_proba(x), abs=1e-3)


@pytest.mark.parametrize("task", [Task(class_weights=(1, 5, 0.5)), Task(regression=True)], ids=["weights", "numbers"])
def test_stacked_gradients_equal_autograd(task):
    x = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
    y = x.sum(1) if task.regression else torch.arange(12) % 3
    learner = Learner(make_model("mlp", (4,), 1 if task.regression else 3), (x, y), task=task)
    gradients, losses = _compute_next_gradients([learner], learner.model.get()[None])
    assert torch.allclose(gradients[0], learner.gradient(x, y), atol=1e-6)
    assert float(losses) == pytest.approx(learner.last_loss)


DATA = torch.ones(4, 2), torch.tensor([0, 1, 0, 1])


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Task(score="r2"), "classification.*'r2'"),
        (lambda: Task(regression=True, class_weights=(1, 2)), "no classes"),
        (lambda: Task(class_weights=(1, math.nan)), "class_weights.*nan"),
        (lambda: Task(scale=2), "scale belongs to a regression"),
        (lambda: resolve_class_weights({"il": 2}, ["ill", "well"]), "'il'.*ill"),
        (lambda: Learner(nn.Linear(2, 2), DATA, loss=nn.NLLLoss(), task=Task(class_weights=(1, 2))), "no effect"),
        (lambda: Learner(nn.Linear(2, 3), DATA, task=Task(class_weights=(1, 2))).gradient(), "3 outputs, got 2"),
        (lambda: Learner(nn.Linear(2, 3), DATA, task=Task(regression=True)).gradient(), r"one output.*\(4, 3\)"),
    ],
)
def test_settings_that_do_not_fit_are_errors(call, message):
    with pytest.raises(ByzflowError, match=message):
        call()
