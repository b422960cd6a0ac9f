"""ByzFL's config.json, said in byzflow's keys; a key without a meaning here is an error or a note."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import product
from typing import Any

from byzflow.errors import SpecError, did_you_mean

MODELS = {"cnn_mnist": "cnn", "fc_mnist": "mlp", "logreg_mnist": "softmax"}
DATA = {"mnist": "mnist", "fashionmnist": "fashion_mnist", "cifar10": "cifar10"}
PARTITIONS = {
    "iid": ("gamma", "data.gamma", [1.0]),
    "gamma_similarity_niid": ("gamma", "data.gamma", []),
    "dirichlet_niid": ("dirichlet", "data.alpha", []),
    "extreme_niid": ("gamma", "data.gamma", [0.0]),
}
"""A partition, the key of its parameter, and the parameter's value if ByzFL has none."""
OPERATORS = {
    "Average": "mean",
    "Median": "median",
    "TrMean": "trimmed_mean",
    "GeometricMedian": "geometric_median",
    "Krum": "krum(neighbors=n-f-1)",
    "MultiKrum": "multi_krum(neighbors=n-f-1)",
    "CenteredClipping": "centered_clipping(tau={tau:100.0}, iterations={L:1})",
    "MDA": "mda",
    "SMEA": "smea",
    "Meamed": "meamed",
    "CAF": "caf",
    "Clipping": "clipping(c={c:2.0})",
    "NNM": "nnm",
    "ARC": "arc",
    "Bucketing": "bucketing(s={s:1})",
}
ATTACKS = {
    "SignFlipping": "sign_flip",
    "InnerProductManipulation": "ipm(tau={tau:2.0})",
    "ALittleIsEnough": "alie(z={tau:1.5}, negative=false)",
    "Optimal_InnerProductManipulation": "opt_ipm(evaluations=20)",
    "Optimal_ALittleIsEnough": "opt_alie(evaluations=20)",
    "Mimic": "mimic(index={epsilon:0})",
    "Inf": "inf",
    "LabelFlipping": "label_flip",
    "Gaussian": "gaussian(mean={mu:0.0}, sigma={sigma:1.0})",
}
"""byzflow's spec, with the parameters of ByzFL that it takes and their defaults."""


def recognises(data: Mapping[str, Any]) -> bool:
    """Return whether a file is a configuration of ByzFL's benchmark."""
    return "benchmark_config" in data


KEYS = {
    "benchmark_config": (
        "training_algorithm nb_steps training_seed nb_training_seeds nb_honest_clients f tolerated_f "
        "set_honest_clients_as_clients size_train_set nb_data_distribution_seeds data_distribution"
    ),
    "model": "name dataset_name learning_rate learning_rate_decay milestones",
    "honest_clients": "momentum weight_decay batch_size",
    "evaluation_and_results": "evaluation_delta data_folder",
}
"""The keys of each table that are translated."""
UNUSED = {
    "benchmark_config": "device data_distribution_seed filter_non_matching_f_tolerated_f nb_workers",
    "model": "nb_labels loss accuracy_name",
    "honest_clients": "",
    "evaluation_and_results": (
        "batch_size_evaluation evaluate_on_test store_per_client_metrics store_training_accuracy store_training_loss "
        "store_models results_directory"
    ),
}
"""Keys without a meaning here."""
ORDINARY = {
    "is_snn": False,
    "optimizer_name": "SGD",
    "loss_params": {},
    "model_params": {},
    "encoding": {},
}
"""Keys of `model` that have a meaning here only with this value, and that value."""
EARLIER = {"nb_steps": "benchmark_config", "batch_size_evaluation": "evaluation_and_results"}
"""Where keys of the earlier table `server` stand today; all others are in `model`."""


def translate(data: Mapping[str, Any], source: str, note: Callable[[str], None]) -> dict[str, Any]:
    """Return a sweep with the runs of ByzFL's benchmark. Raises SpecError for settings that have no meaning here."""
    tables, chains = _tables(data, source, note), _without_null(data)
    given, model, nodes, results = (tables[name] for name in KEYS)
    for algorithm in _list(given.get("training_algorithm", "DSGD")):
        if (name := _name(algorithm)) != "DSGD":
            raise SpecError(
                f"{source}: training_algorithm: {name} is not translated: set federation.exchange to updates"
            )
    partition, key, parameters = _partitions(_list(given.get("data_distribution", "iid")), source)
    found: dict[str, Any] = {
        "federation": {"rounds": _one(given, "nb_steps", 1000, source)},
        "nodes": {},
        "data": {"root": results.get("data_folder", "./data"), "partition": partition},
        "model": {},
        "training": {},
        "metrics": {"every": _one(results, "evaluation_delta", 50, source)},
    }
    if (share := round(1 - _one(given, "size_train_set", 0.8, source), 9)) > 0:
        found["data"]["validation"] = share
    if model.get("milestones"):
        decay = _one(model, "learning_rate_decay", 1.0, source)
        found["training"] |= {"milestones": model["milestones"], "lr_decay": decay}
    all_nodes = _one(given, "set_honest_clients_as_clients", False, source)
    each: dict[str, list[Any]] = {
        "data.name": [_known(DATA, x, "dataset_name", source) for x in _list(model.get("dataset_name", "mnist"))],
        "model.name": [_known(MODELS, each, "model", source) for each in _list(model.get("name", "cnn_mnist"))],
        "nodes.count" if all_nodes else "nodes.honest": _list(given.get("nb_honest_clients", 10)),
    }
    for setting, values in list(each.items()):
        if len(values) == 1:  # no axis
            table, _, word = setting.partition(".")
            found[table][word] = each.pop(setting)[0]
    each["nodes.byzantine"] = _list(given.get("f", 0))
    if key:
        each[key] = parameters
    if "tolerated_f" in given:
        each["aggregation.f"] = _list(given["tolerated_f"])
    each["aggregation.aggregator"] = list(_chains(chains, source))
    choose = {
        "training.lr": model.get("learning_rate", 0.1),
        "training.worker_momentum": nodes.get("momentum", 0.9),
        "training.weight_decay": nodes.get("weight_decay", 0.0),
        "training.batch_size": nodes.get("batch_size", 25),
    }
    for key, value in choose.items():
        if not isinstance(value, list):
            found["training"][key.partition(".")[2]] = value
    first, attacks = _one(given, "training_seed", 0, source), _list(chains.get("attack", []))
    found["sweep"] = {
        "each": each,
        "worst": {"attack.name": [spec for attack in attacks for spec in _specs(ATTACKS, attack, "attack", source)]},
        "choose": {key: value for key, value in choose.items() if isinstance(value, list)},
        "mean": {"federation.seed": list(range(first, first + _one(given, "nb_training_seeds", 1, source)))},
    }
    if "tolerated_f" in given:
        if max(each["aggregation.f"]) < min(each["nodes.byzantine"]):
            raise SpecError(f"{source}: tolerated_f: must be at least {min(each['nodes.byzantine'])}, the smallest f")
        found["sweep"]["only_tolerated"] = True
    if _one(given, "nb_data_distribution_seeds", 1, source) > 1:
        note(f"{source}: nb_data_distribution_seeds changes nothing: each seed draws data and batches")
    return found


def _tables(data: Mapping[str, Any], source: str, note: Callable[[str], None]) -> dict[str, dict[str, Any]]:
    """Return the tables of settings. Raises SpecError for an unknown key, and notes those without a meaning here."""
    plain = _without_null(data)
    if "honest_nodes" in plain:
        plain.setdefault("honest_clients", plain.pop("honest_nodes"))
    for key, value in plain.pop("server", {}).items():
        plain.setdefault(EARLIER.get(key, "model"), {}).setdefault(key, value)
    lists = ("aggregator", "pre_aggregators", "attack")
    if unknown := next((name for name in plain if name not in KEYS and name not in lists), None):
        raise SpecError(f"{source}: {unknown}: unknown table; {did_you_mean(unknown, [*KEYS, *lists])}")
    found, unused = {}, []
    for name, words in KEYS.items():
        found[name] = table = plain.get(name, {})
        if not isinstance(table, dict):
            raise SpecError(f"{source}: {name}: must be a table, got {table!r}")
        ordinary = ORDINARY if name == "model" else {}
        known, idle = [*words.split(), *ordinary], UNUSED[name].split()
        for key, value in table.items():
            if key not in known and key not in idle:
                raise SpecError(f"{source}: {name}.{key}: unknown key; {did_you_mean(key, [*known, *idle])}")
            if key in ordinary and _list(value) != [ordinary[key]]:
                raise SpecError(f"{source}: {name}.{key}: can only be {ordinary[key]!r} here, got {value!r:.60}")
        unused += [key for key in table if key in idle]
    if unused:
        note(f"{source}: without effect here: {', '.join(unused)}")
    return found


def _without_null(data: Any) -> Any:
    """Return a copy without keys that are null: ByzFL takes its default for them."""
    if isinstance(data, Mapping):
        return {key: _without_null(value) for key, value in data.items() if value is not None}
    return [_without_null(each) for each in data] if isinstance(data, list) else data


def _one(table: Mapping[str, Any], key: str, default: Any, source: str) -> Any:
    """Return a setting that no axis of a sweep can have. A list of one value is the value."""
    values = _list(table.get(key, default))
    if len(values) != 1:
        raise SpecError(f"{source}: {key}: must be one value, got {len(values)}: write a file for each")
    return values[0]


def _name(given: Any) -> str:
    """Return the name of an operator, which stands alone or beside its parameters."""
    return str(given.get("name", "") if isinstance(given, Mapping) else given)


def _partitions(given: Sequence[Any], source: str) -> tuple[str, str, list[Any]]:
    """Return the partition, the key of its parameter, and the parameter's values. Without a parameter, they are empty.

    Equal data and data sorted by label are the ends of `gamma`, so these kinds can stand in one sweep.
    """
    found: dict[tuple[str, str], list[Any]] = {}
    for each in given:
        kind, key, ends = _known(PARTITIONS, _name(each), "data_distribution", source)
        parameter = each.get("distribution_parameter", 1.0) if isinstance(each, Mapping) else 1.0
        found.setdefault((kind, key), []).extend(ends or _list(parameter))
    if len(given) == 1 and _name(given[0]) == "iid":
        return "iid", "", []
    if len(found) > 1:
        raise SpecError(f"{source}: data_distribution: {_name(given[0])} and others: write a file for each kind")
    [((kind, key), values)] = found.items()
    return kind, key, list(dict.fromkeys(values))


def _chains(data: Mapping[str, Any], source: str) -> Iterator[str]:
    """Each aggregator behind the pre-aggregators, which are one list or several."""
    given = _list(data.get("pre_aggregators", []))
    for before in given if given and isinstance(given[0], list) else [given]:
        for last in _list(data.get("aggregator", "Average")):
            yield from map(
                " | ".join, product(*(_specs(OPERATORS, each, "aggregator", source) for each in (*before, last)))
            )


def _specs(known: Mapping[str, str], given: Any, what: str, source: str) -> list[str]:
    """Return byzflow's specs of an operator of ByzFL: one for each combination of its parameters."""
    template: str = _known(known, _name(given), what, source)
    parameters = given.get("parameters", {}) if isinstance(given, Mapping) else {}
    found = []
    for values in product(*map(_list, parameters.values())):
        chosen, spec = dict(zip(parameters, values, strict=True)), template
        while "{" in spec:
            before, _, rest = spec.partition("{")
            inside, _, after = rest.partition("}")
            name, _, default = inside.partition(":")
            spec = f"{before}{chosen.get(name, default)}{after}"
        found.append(spec)
    return list(dict.fromkeys(found))


def _known(known: Mapping[str, Any], name: str, what: str, source: str) -> Any:
    if name not in known:
        raise SpecError(f"{source}: {what}: {name!r} is not translated; {did_you_mean(name, known)}")
    return known[name]


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
