"""Nodes that each load data of their own: their agreement, and settings that cannot work with it."""

from typing import Any

import numpy as np
import pytest

from byzflow.errors import ActorError, ByzflowError
from byzflow.peers.network.messages import SERVER
from tests.federation.remote_runs import compute_simulated_digest, make_deployment_from_settings, make_star_settings

X, Y = np.random.default_rng(0).normal(size=(60, 4)).astype(np.float32), np.arange(60) % 3


def load_all_classes() -> Any:
    return X, Y, X[:9], Y[:9]


def load_two_classes() -> Any:
    """Without the last class."""
    return X[Y < 2], Y[Y < 2], [], []


def load_test_set_only() -> Any:
    return [], [], X[:9], Y[:9]


def load_doubled_features() -> Any:
    return np.c_[X, X], Y, [], []


def make_own_data_settings(loader_name: str, **more: Any) -> dict[str, Any]:
    return make_star_settings(
        9000, **more | {"data": {"name": f"{__name__}:{loader_name}", "partition": "own"} | more.get("data", {})}
    )


def test_each_node_trains_on_all_its_samples_and_a_server_needs_none() -> None:
    full = make_deployment_from_settings(make_own_data_settings("load_all_classes"))
    assert [full.node(id).samples() for id in range(3)] == [60, 60, 60]
    smaller = make_deployment_from_settings(make_own_data_settings("load_two_classes", data={"classes": 3}))
    assert smaller.node(1).samples() == 40
    centre = make_deployment_from_settings(make_own_data_settings("load_test_set_only"))
    assert set(centre.node(SERVER).evaluate()) >= {"accuracy", "loss", "auc"}
    for deployment in (full, smaller):
        assert centre.contract.check_registration(deployment.contract.make_registration(1)) == 1
    with pytest.raises(ByzflowError, match=r"node 1.*no samples"):
        centre.node(1)


def test_classes_and_shapes_are_agreed() -> None:
    centre = make_deployment_from_settings(make_own_data_settings("load_test_set_only")).contract
    with pytest.raises(ActorError, match=r"data\.classes.*2 there, 3 here"):
        centre.check_registration(
            make_deployment_from_settings(make_own_data_settings("load_two_classes")).contract.make_registration(1)
        )
    with pytest.raises(ActorError, match=r"data.shape.*'\(8,\)' there, '\(4,\)'"):
        centre.check_registration(
            make_deployment_from_settings(make_own_data_settings("load_doubled_features")).contract.make_registration(1)
        )


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"data": {"shards": {0: 1}}}, r"data.shards: .*own data"),
        ({"data": {"alpha": 0.5}}, "partition own: unknown option 'alpha'"),
        ({"data": {"classes": 2}}, "the largest label is 2"),
        ({"aggregation": {"aggregator": "mean", "sample_weights": True}}, r"no node knows.*data"),
    ],
)
def test_invalid_settings_with_own_data_are_reported(more: dict[str, Any], message: str) -> None:
    with pytest.raises(ByzflowError, match=message):
        make_deployment_from_settings(make_own_data_settings("load_all_classes", **more))


def test_one_process_has_no_own_data_for_each_node() -> None:
    with pytest.raises(ByzflowError, match=r"data\.partition: own.*`byzflow node FILE"):
        compute_simulated_digest(make_own_data_settings("load_all_classes"))
