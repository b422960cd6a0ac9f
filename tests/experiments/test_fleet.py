"""A fleet trains many runs in one batch. Each run gets the metrics that it would get alone."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from byzflow.config.config import Config
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import ByzflowError
from byzflow.experiments import fleet
from byzflow.experiments.trainer import _train_alone
from byzflow.registry.plugins import installed

pytestmark = pytest.mark.medium

BASE_CONFIG = {
    "federation": {"rounds": 4},
    "nodes": {"honest": 9, "byzantine": 2},
    "data": {"partition": "gamma", "gamma": 0.5, "validation": 0.2},
    "training": {"worker_momentum": 0.9, "weight_decay": 1e-3, "batch_size": 8, "milestones": [2]},
    "attack": {"name": "alie(z=1.5)"},
}


def make_config(**changes: Any) -> Config:
    """The standard run with other values, by section__key."""
    data = {section: dict(table) for section, table in BASE_CONFIG.items()}
    for key, value in changes.items():
        section, _, name = key.partition("__")
        data.setdefault(section, {})[name] = value
    return convert_to_struct(data, Config, "test")


def select_metrics(metrics: Sequence[Any], names: Sequence[str] = ("accuracy", "validation")) -> list[Any]:
    return sorted(value for value in metrics if value[1] in names)


@pytest.mark.slow
@pytest.mark.weekly
def test_every_aggregator_has_the_accuracies_of_a_federation() -> None:
    configs = []
    for entry in installed().of_kind("aggregator"):
        config = make_config(aggregation__aggregator=entry.operator.name)
        try:
            fleet.FleetRun.from_config(config, {})
        except ByzflowError:  # it needs what a star does not have
            continue
        configs.append(config)
    assert len(configs) > 25
    for config, fleet_metrics in zip(configs, fleet.train_fleets(configs), strict=True):
        metrics, _, error = _train_alone(config)
        assert bool(error) == (fleet_metrics is None), config.aggregation.aggregator
        assert select_metrics(fleet_metrics or ()) == select_metrics(metrics), config.aggregation.aggregator


@pytest.mark.parametrize(
    ("attack", "aggregator"),
    [
        ("rop", "median"),
        ("mimic_adaptive(warmup=2)", "momentum | median"),
        ("opt_ipm(evaluations=20)", "momentum | centered_clipping(tau=0.1)"),
    ],
)
def test_an_attack_with_more_inputs_has_the_losses_of_a_federation(attack: str, aggregator: str) -> None:
    config = make_config(attack__name=attack, aggregation__aggregator=aggregator, model__name="softmax")
    (together,), (alone, _, error) = fleet.train_fleets([config]), _train_alone(config)
    assert together is not None
    assert not error
    assert select_metrics(together, ["loss"])[-1][2] == pytest.approx(select_metrics(alone, ["loss"])[-1][2], rel=1e-4)


def test_updates_of_several_steps_have_the_accuracies_of_a_federation() -> None:
    overrides: dict[str, Any] = {"training__worker_momentum": 0.0, "training__lr": 0.05}
    server = {"training__server_momentum": 0.5, "training__server_lr": 0.7, "training__local_steps": 3}
    for config in (
        make_config(**overrides),
        make_config(**overrides, **server),
        make_config(**overrides, nodes__byzantine=0),
    ):
        (fleet_metrics,) = fleet.train_fleets([config])
        metrics, _, error = _train_alone(config)
        assert not error
        assert select_metrics(fleet_metrics or ()) == select_metrics(metrics)


@pytest.mark.slow
def test_aggregators_with_layers_have_the_accuracies_of_a_federation() -> None:
    common = {"federation__rounds": 2, "nodes__honest": 4, "nodes__byzantine": 1, "training__lr": 2.0}
    for aggregator, attack in (("layerwise(rule=krum)", "opt_ipm(evaluations=20)"), ("direction_filter | caf", "ipm")):
        config = make_config(**common, aggregation__aggregator=aggregator, attack__name=attack)
        (fleet_metrics,), (metrics, _, error) = fleet.train_fleets([config]), _train_alone(config)
        assert not error
        assert select_metrics(fleet_metrics or ()) == select_metrics(metrics)


def test_a_run_has_the_same_figures_in_any_fleet() -> None:
    configs = [
        make_config(nodes__byzantine=f, attack__name=attack, federation__seed=seed, training__lr=0.1 + seed)
        for f in (0, 3)
        for attack in ("sign_flip", "opt_ipm(evaluations=20)", "gaussian")
        for seed in (0, 1)
    ]
    assert len({(fleet.get_fleet_key(config) or ())[1:] for config in configs}) == 1
    all_metrics = fleet.train_fleets(configs)
    assert fleet.train_fleets(configs[3:4]) == all_metrics[3:4]
    assert fleet.train_fleets(configs[::-5]) == all_metrics[::-5]


def test_runs_that_diverge_or_raise_leave_the_fleet() -> None:
    diverging, healthy = make_config(attack__name="ipm(tau=1e30)", aggregation__aggregator="mean"), make_config()
    assert fleet.train_fleets([diverging, healthy, diverging]) == [None, *fleet.train_fleets([healthy]), None]


@pytest.mark.parametrize(
    "changes",
    [
        {"training__worker_momentum": 0.0, "training__prox_mu": 0.1},
        {"federation__topology": "mesh"},
        {"federation__fraction": 0.5},
        {"nodes__byzantine": [0, 1]},
        {"nodes__backend": "process:"},
        {"data__own_test": 0.5},
        {"attack__knowledge": "own"},
        {"attack__name": "label_flip"},
        {"attack__name": {9: "ipm", 10: "alie"}},
        {"model__name": "cnn"},
    ],
)
def test_unsupported_runs_train_alone(changes: dict[str, Any]) -> None:
    assert fleet.get_fleet_key(make_config()) is not None
    assert fleet.get_fleet_key(make_config(**changes)) is None
