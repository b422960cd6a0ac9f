"""Translation of Red's flat configuration keys to byzflow's. A key without a meaning here gives an error or a note."""

from collections.abc import Callable, Mapping
from typing import Any

from byzflow.errors import SpecError, suggest_names
from byzflow_compat.devices import translate_device

MARKER_KEYS = (
    "federated_learning_schema",
    "federated_learning_topology",
    "number_of_clients",
    "federated_learning_rounds",
)
RENAMED = {
    "federated_learning_schema": "federation.schema",
    "federated_learning_rounds": "federation.rounds",
    "random_seed": "federation.seed",
    "client_sampling_rate": "federation.fraction",
    "number_of_clients": "nodes.count",
    "client_role": "nodes.roles",
    "learning_rate": "training.lr",
    "number_of_epochs": "training.local_epochs",
    "train_batch_size": "training.batch_size",
    "weight_decay": "training.weight_decay",
    "clustering_period": "clusters.every",
    "aggregation_sample_scaling": "aggregation.sample_weights",
}
"""Red's key -> the key with the same meaning."""
NAMES = {
    "dataset_type": ("data.name", {"fmnist": "fashion_mnist", "cifar-10": "cifar10", "cifar-100": "cifar100"}),
    "model_type": ("model.name", {}),
}
"""Red's key -> byzflow's key, and the values that have other names."""
VALUES: dict[str, dict[str, dict[str, Any]]] = {
    "aggregation_strategy": {"FedAvg": {}, "FedProx": {"training.prox_mu": 0.01}},
    "optimizer": {"sgd": {}},
    "loss_function": {"CrossEntropy": {}, "CrossEntropyLoss": {}, "ce": {}},
    "data_distribution_kind": {
        "iid": {"data.partition": "iid"},
        "homo": {"data.partition": "iid"},
        "iid-diff-quantity": {"data.partition": "quantity_skew"},
        "dir": {"data.partition": "dirichlet"},
        "dirichlet": {"data.partition": "dirichlet"},
        **{f"{n}0": {"data.partition": "label_skew", "data.per_node": n} for n in range(1, 10)},  # 30: 3 of 10 labels
    },
}
"""Red's key -> its supported values, and their settings in byzflow."""
UNUSED = {
    "federation_id": "a run has no id here",
    "test_batch_size": "it does not change the metrics",
    "mean_accuracy_to_csv": "set metrics.file to a .csv",
    "stop_avg_accuracy": "a run makes all its rounds",
    "fed_avg": "aggregation_strategy decides this",
}
"""Red's keys without an effect here, with the reason."""
DEPENDENT_KEYS = ("client_k_neighbors", "dirichlet_beta", "device", "gpu_index")


def recognises(data: Mapping[str, Any]) -> bool:
    """Return whether a file has Red's keys at its top level."""
    return any(mark in data for mark in MARKER_KEYS)


def translate(data: Mapping[str, Any], source: str, note: Callable[[str], None]) -> dict[str, Any]:
    """Return the same federation in byzflow's keys.

    `note` is called for keys without an effect. Raises SpecError for unknown keys.
    """
    schema, role = (str(data.get(key, "")).lower() for key in ("federated_learning_schema", "client_role"))
    shape = str(data.get("federated_learning_topology") or "").lower().replace("-", "_")
    star = shape == "star" if shape else schema.startswith(("star", "traditional")) or not schema
    dotted = {"training.momentum": 0.0, "aggregation.aggregator": "mean", "aggregation.f": 0}
    dotted["federation.exchange"] = "updates" if star else ""
    for key, value in data.items():
        if value is None or key in DEPENDENT_KEYS:
            continue
        if key in RENAMED:
            dotted[RENAMED[key]] = value
        elif key in NAMES:
            target, names = NAMES[key]
            dotted[target] = names.get(str(value).lower(), str(value).lower())
        elif key in VALUES:
            choices = {_normalize_choice(name): settings for name, settings in VALUES[key].items()}
            if _normalize_choice(value) not in choices:
                raise SpecError(f"{source}: {key}: got {value!r}; {suggest_names(str(value), VALUES[key])}")
            dotted |= choices[_normalize_choice(value)]
        elif key == "federated_learning_topology":
            if shape == "custom":
                raise SpecError(f"{source}: {key}: custom names no graph: set federation.topology to a file of edges")
            regular = f"k_regular:{data.get('client_k_neighbors') or 2}"
            dotted["federation.topology"] = regular if shape in ("k_connect", "k_regular") else shape
        elif key in UNUSED:
            note(f"{source}: {key} is not used: {UNUSED[key]}")
        else:
            valid_keys = [*RENAMED, *NAMES, *VALUES, *UNUSED, *DEPENDENT_KEYS, "federated_learning_topology"]
            raise SpecError(f"{source}: {key}: unknown key of Red's; {suggest_names(key, valid_keys)}")
    if dotted.get("data.partition") == "dirichlet":
        dotted["data.alpha"] = data.get("dirichlet_beta") or 0.1
    if (device := translate_device(data.get("device"), data.get("gpu_index"))) is not None:
        dotted["training.device"] = device
    if role in ("train", "train-aggregate"):
        note(f"{source}: client_role is train: no node evaluates, and no accuracy is shown; write train-eval")
    for difference in _list_differences(dotted):
        note(f"{source}: {difference}")
    sections: dict[str, Any] = {}
    for key, value in dotted.items():
        section, name = key.split(".")
        sections.setdefault(section, {})[name] = value
    return sections


def _list_differences(dotted: Mapping[str, Any]) -> list[str]:
    """Return a line for each translated key with which Red trains something else."""
    lines = []
    model = dotted.get("model.name")
    if model is not None and ":" not in model:
        lines.append(f"model_type: {model} is byzflow's network of this name: for Red's, set model.name to module:attr")
    if dotted.get("training.weight_decay"):
        lines.append("weight_decay is applied here, and Red's schemas ignore it: set it to 0 for their training")
    if dotted.get("data.name") in ("cifar10", "cifar100"):
        lines.append("dataset_type: the images are 0 to 1 and unchanged: see data.standardize and training.augment")
    return lines


def _normalize_choice(value: Any) -> str:
    return str(value).lower().replace("_", "").replace("-", "")
