"""Each key means the same in every way to train: each node alone, and all nodes at once."""

from collections.abc import Mapping
from typing import Any

import pytest

from byzflow.config import build, key_table
from byzflow.config.config import Config
from byzflow.config.resolved import Resolved
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import SpecError
from byzflow.experiments.identity import extract_settings
from byzflow.experiments.trainer import train
from tests.tiers import weekly_case

BASE_CONFIG = {
    "federation.rounds": 2, "nodes.count": 6, "nodes.byzantine": 1, "model.name": "softmax", "data.name": "synthetic",
    "data.train": 120, "data.test": 100, "data.features": 8, "data.classes": 3, "data.partition": "gamma",
    "training.batch_size": 8, "training.momentum": 0.5,
}  # fmt: skip
GRADIENTS = {"training.worker_momentum": 0.5}
OTHER_VALUES: Mapping[str, Any] = {
    "federation.exchange": "gradients", "nodes.count": 7, "data.name": "digits",
    "model.name": "mlp", "training.momentum": 0.2,
    "training.worker_momentum": 0.9, "training.milestones": [1],
    "training.lr_decay": 0.1, "training.class_weights": {"1": 5.0},
    "training.optimizer": "adam", "training.lr_schedule": "cosine", "training.augment": ["crop", "flip"],
}  # fmt: skip
"""Another value of keys for which none of ANY would do."""
STACKED_INPUTS = ("federation.exchange", "nodes.count", "nodes.byzantine", "data.name", "data.gamma", "model.name")
"""The keys outside of [training] that change the models or the batches of a stack."""
GENERIC_VALUES = (0.5, 2, True, False)
PREREQUISITES: Mapping[str, Mapping[str, Any]] = {
    "training.lr_decay": {"training.milestones": [1]},
    "training.augment": {"data.name": "tests.config.images:load"},
}
"""Further keys without which some keys have no effect."""


def make_config(values: Mapping[str, Any]) -> Config:
    data: dict[str, dict[str, Any]] = {}
    for key, value in values.items():
        section, name = key.split(".")
        if section != "data" or values["data.name"] == "synthetic" or key not in BASE_CONFIG or key == "data.name":
            data.setdefault(section, {})[name] = value
    return convert_to_struct(data, Config, "test")


def make_config_with_changed_key(key: str, base: Mapping[str, Any]) -> Config | None:
    """The base with another value of this key; None if that cannot change a figure, or if the file is invalid."""
    for value in (OTHER_VALUES[key],) if key in OTHER_VALUES else GENERIC_VALUES:
        try:
            config = make_config({**base, key: value})
            Resolved(config, "star").exchange  # noqa: B018 (it refuses keys without effect)
        except SpecError:
            continue
        if extract_settings(config) != extract_settings(make_config(base)):
            return config
    return None


def train_and_collect_metrics(config: Config) -> dict[Any, Any]:
    metrics, _, error = train(config.as_dict())
    assert not error, error
    return {(round, name): value for round, name, value in metrics}


@pytest.mark.slow
@pytest.mark.parametrize("exchanged", [{}, weekly_case(GRADIENTS)], ids=["updates", "gradients"])
def test_every_way_to_train_knows_every_key(exchanged: Mapping[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    checked_keys = set()
    for key, *_ in key_table.describe_keys():
        is_training_key, base = key.startswith("training."), BASE_CONFIG | exchanged | PREREQUISITES.get(key, {})
        is_checked = is_training_key or (key in STACKED_INPUTS and not exchanged)
        config = make_config_with_changed_key(key, base) if is_checked else None
        if config is None:
            continue
        stacked = train_and_collect_metrics(config)
        with monkeypatch.context() as patch:
            patch.setattr(build, "STACKABLE_MODELS", ())
            alone = train_and_collect_metrics(config)
            assert not is_training_key or alone != train_and_collect_metrics(make_config(base)), (
                f"{key} changes no figure: is it used, or does it need another value in OTHER?"
            )
        expected = {name: pytest.approx(value, rel=1e-3, abs=1e-5) for name, value in alone.items()}
        assert stacked == expected, key
        checked_keys.add(key)
    assert checked_keys >= {"training.lr", "training.momentum", "training.weight_decay", "training.batch_size"}
    assert exchanged or checked_keys >= {"training.prox_mu", "training.local_epochs", "nodes.byzantine", "data.gamma"}
