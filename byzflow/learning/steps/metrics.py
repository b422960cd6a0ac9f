"""Metrics of a model on test data.

They equal those of scikit-learn, which is optional and needs milliseconds for each call. Sweeps and large graphs
evaluate many thousands of times.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import islice
from statistics import fmean
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from byzflow.common.metric_names import RECALL
from byzflow.learning.datasets import Split
from byzflow.learning.own_layers import ChannelsLast
from byzflow.learning.steps.placement import get_module_device, move_batch
from byzflow.learning.steps.training import Loss, move_targets, unpack_batch
from byzflow.learning.task import CLASSIFICATION, Task

BATCH_SIZE = 1024
IMAGE_BATCH_SIZE = 64  # the outputs of a convolution then fit the cache of a CPU
MAX_DETAILED_CLASSES = 100
"""With more classes there is no recall by class. AUC keeps all outputs in memory, so it then has to be the score."""
NO_CLASS = np.iinfo(np.int64).min


@torch.no_grad()
def evaluate(
    module: nn.Module, data: Any, loss: Loss | None = None, task: Task = CLASSIFICATION, *, brief: bool = False
) -> dict[str, float]:
    """Return the metrics of a model on a `Split`'s test set, a pair (x, y), or a loader; see `compute_metrics`.

    The module is not changed, and each batch is moved to its device. `loss` replaces that of the task.
    """
    training, device = module.training, get_module_device(module)
    module.eval()
    try:
        batches = (move_batch(batch, device) for batch in _iterate_batches(data, _choose_batch_size(module)))
        return compute_metrics(((module(x), y) for x, y in batches), task, loss, brief=brief)
    finally:
        module.train(training)


def compute_metrics(
    batches: Iterable[tuple[Tensor, Tensor]], task: Task, loss: Loss | None = None, *, brief: bool = False
) -> dict[str, float]:
    """Return the metrics of pairs (outputs of a model, targets). "loss" is always there, without class weights.

    Labels give "accuracy", "balanced_accuracy", "auc" and "recall/CLASS". A regression gives "r2", "rmse" and "mae".
    A metric is missing if the targets do not define it. Without samples, "loss" and "accuracy" or "r2" are NaN.
    `brief` saves the time of AUC and recalls, unless AUC is the task's score.
    """
    total, count, classes, has_labels = 0.0, 0, 0, not task.regression
    targets, predictions, probabilities = (list[NDArray[Any]]() for _ in range(3))
    with np.errstate(all="ignore"):  # a model that diverged has the metrics NaN or Inf
        for outputs, y in batches:
            total += float((loss or task.unweighted_loss)(outputs, move_targets(y, outputs))) * len(y)
            count += len(y)
            has_labels = has_labels and not y.is_floating_point() and y.ndim == 1 and outputs.ndim == 2
            if task.regression:
                targets.append(_to_numpy(y).ravel())
                predictions.append(_to_numpy(outputs).ravel())
            elif has_labels:
                scores = _to_numpy(outputs)
                classes = scores.shape[1]
                targets.append(_to_numpy(y.long()))
                predictions.append(_predict_labels(scores))
                if task.score == "auc" or not (brief or classes > MAX_DETAILED_CLASSES):
                    probabilities.append(_softmax(scores))
        if not count:
            return dict.fromkeys(list_metric_names(task)[:2], math.nan)
        if task.regression:
            metrics = _compute_regression_metrics(np.concatenate(targets), np.concatenate(predictions), task.scale)
        elif has_labels:
            labels, predicted = np.concatenate(targets), np.concatenate(predictions)
            by_class = np.concatenate(probabilities, -1) if probabilities else None
            metrics = {"accuracy": int(np.count_nonzero(predicted == labels)) / count}
            if labels.max() < classes:  # else a loss of the user's gives the outputs another meaning
                metrics |= _compute_class_metrics(labels, predicted, by_class, task, not brief)
        else:
            metrics = {}
    return {**dict(islice(metrics.items(), 1)), "loss": total / count, **metrics}  # the loss stands second


def list_metric_names(task: Task) -> tuple[str, ...]:
    """Return the names of all metrics of a task, with the recall of each class that it names."""
    if task.regression:
        return ("r2", "loss", "rmse", "mae")
    classes = len(task.class_names)
    labels = range(classes if classes <= MAX_DETAILED_CLASSES else 0)
    return ("accuracy", "loss", "balanced_accuracy", "auc", *(RECALL + task.class_name(label) for label in labels))


def _compute_class_metrics(
    y: NDArray[Any], predicted: NDArray[Any], probabilities: NDArray[np.float32] | None, task: Task, with_recalls: bool
) -> dict[str, float]:
    """Return the balanced accuracy of labels (n,); with probabilities (classes, n), also AUC and recalls."""
    if y.min() < 0:  # such as the ignore_index of cross entropy, which is not a class
        labelled = y >= 0
        if not labelled.any():
            return {}
        y, predicted = y[labelled], predicted[labelled]
        probabilities = None if probabilities is None else probabilities[:, labelled]
    support, hits = np.bincount(y).tolist(), np.bincount(y, predicted == y).tolist()
    recalls = {label: hits[label] / count for label, count in enumerate(support) if count}
    metrics = {"balanced_accuracy": sum(recalls.values()) / len(recalls)}
    if probabilities is None:
        return metrics
    if len(recalls) > 1:
        metrics["auc"] = _compute_roc_auc(y, probabilities, support)
    if not with_recalls or len(probabilities) > MAX_DETAILED_CLASSES:
        return metrics
    return metrics | {RECALL + task.class_name(label): recall for label, recall in recalls.items()}


def _compute_regression_metrics(y: NDArray[Any], predicted: NDArray[Any], scale: float) -> dict[str, float]:
    """Return the metrics of targets and predictions (n,). The errors are multiplied by `scale`."""
    errors = predicted.astype(np.float64) - y
    mse, mae = float(np.square(errors).mean()), float(np.abs(errors).mean())
    r2 = {"r2": 1 - mse / float(y.var(dtype=np.float64))} if y.min() < y.max() else {}
    return {**r2, "rmse": scale * math.sqrt(mse), "mae": scale * mae}


def _compute_roc_auc(y: NDArray[Any], probabilities: NDArray[np.float32], support: list[int]) -> float:
    """Return the area under the ROC curve of each class against the rest, as a mean over the classes with samples.

    Of two classes, the second one counts alone. The area is the Mann-Whitney statistic, in which ties count half.
    """
    if math.isnan(probabilities[0].sum()):
        return math.nan
    n, positions = len(y), np.arange(len(y))
    # The bits of numbers from 0 to 1 sort as the numbers do. One more bit marks the samples of the class.
    keys = probabilities.view(np.uint32) << 1
    keys[y, positions] |= 1
    if len(keys) == 2:
        keys, support = keys[1:], support[1:]
    keys.sort()
    rank_sums: np.ndarray[Any, Any] = (keys & 1) @ positions  # the class wins each tie
    if ((keys[:, 1:] ^ keys[:, :-1]) == 1).any():
        rank_sums = (rank_sums + (~np.sort(keys ^ 1) & 1) @ positions) / 2  # and here it loses each
    pairs = zip(rank_sums.tolist(), support, strict=False)  # the last classes may have no samples
    return fmean([(ranks - count * (count - 1) / 2) / (count * (n - count)) for ranks, count in pairs if count])


def _predict_labels(scores: NDArray[Any]) -> NDArray[Any]:
    """Return the first class with the highest score, or NO_CLASS for a sample with NaN among its scores."""
    labels: NDArray[Any] = scores.argmax(1)
    return np.where(np.isnan(scores).any(1), NO_CLASS, labels) if np.isnan(scores).any() else labels


def _softmax(scores: NDArray[Any]) -> NDArray[np.float32]:
    """Return the probabilities (classes, n) of scores (n, classes). numpy reduces the first axis much faster."""
    by_class = scores.T.copy()
    by_class -= by_class.max(0)
    probabilities: NDArray[np.float32] = np.exp(by_class.astype(np.float32, copy=False))
    probabilities /= probabilities.sum(0)
    return probabilities


def _to_numpy(tensor: Tensor) -> NDArray[Any]:
    return (tensor.float() if tensor.dtype in (torch.bfloat16, torch.float16) else tensor).numpy(force=True)


def _choose_batch_size(module: nn.Module) -> int:
    """Return a small size for byzflow's convolutional networks on a CPU. The others may depend on their batch."""
    is_own_network = isinstance(module, nn.Sequential) and isinstance(next(module.children(), None), ChannelsLast)
    if is_own_network and next(module.parameters()).is_cpu:
        return IMAGE_BATCH_SIZE
    return BATCH_SIZE


def _iterate_batches(data: Any, size: int = BATCH_SIZE) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield pairs of at most `size` samples. A loader's batches stay as they are."""
    if isinstance(data, Split):
        data = (data.test_x, data.test_y)
    match data:
        case (Tensor() as x, Tensor() as y):
            yield from ((x[i : i + size], y[i : i + size]) for i in range(0, len(y), size))
        case _:
            yield from (unpack_batch(batch) for batch in data)
