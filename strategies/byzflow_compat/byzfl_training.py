"""The parts of ByzFL's training that its code fixes, and its config.json does not show. They are those of 0.0.11."""

from collections.abc import Sequence
from typing import Any

OPTIMIZERS = {
    "SGD": {"momentum": 0.0},  # the file's momentum is that of the workers
    "Adam": {"optimizer": "adam", "momentum": 0.9},
    "AdamW": {"optimizer": "adamw", "momentum": 0.9},
}
"""The keys of `[training]` for each optimiser of the server."""
CIFAR_MOMENTS = [[0.4914, 0.4822, 0.4465], [0.2023, 0.1994, 0.2010]]
MOMENTS = {"mnist": [0.1307, 0.3081], "fashionmnist": None, "cifar10": CIFAR_MOMENTS, "cifar100": CIFAR_MOMENTS}
"""The mean and the deviation of each data set. ByzFL defines crops for CIFAR, but trains with its test transform."""
LOG_SOFTMAX_MODELS = ("cnn_mnist", "fc_mnist")  # both of ByzFL's usual losses are their cross entropy
MODEL_DIFFERENCES = {
    "logreg_mnist": "it has no sigmoid after its layer, and starts at zero",
    "ResNet18": "its BatchNorm tests with a worker's statistics, and ByzFL's with the initial ones",
}


def set_inputs(config: dict[str, Any], datasets: Sequence[str]) -> list[str]:
    """Set the scaling and the flips of these data sets in a configuration. Return a line for each difference."""
    moments = MOMENTS[datasets[0]]
    if any(MOMENTS[name] != moments for name in datasets):
        return [
            f"dataset_name: ByzFL scales {' and '.join(datasets)} differently, and none is here: write a file for each"
        ]
    if moments is not None:
        config["data"]["standardize"] = moments
    if datasets[0] != "fashionmnist":
        return []
    config["training"]["augment"] = ["flip"]
    return ["fashionmnist differs here: only training images are flipped, and ByzFL also flips those that test"]


def list_model_differences(models: Sequence[str], losses: Sequence[Any]) -> list[str]:
    """Return a line for each model that computes something else here, or would have another loss."""
    lines = []
    for model in models:
        if model in MODEL_DIFFERENCES:
            lines.append(f"{model} differs here: {MODEL_DIFFERENCES[model]}")
        for loss in losses:
            is_cross_entropy = loss == "CrossEntropyLoss" or (loss == "NLLLoss" and model in LOG_SOFTMAX_MODELS)
            if not is_cross_entropy:
                lines.append(f"loss: {model} trains with the cross entropy here, and with {loss} in ByzFL")
    return lines
