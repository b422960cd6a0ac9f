"""Red's schema factory, versions and graph."""

from types import SimpleNamespace
from typing import Any

import networkx as nx
import pytest

from byzflow.config import schemas
from byzflow.errors import ArgumentError
from byzflow_compat.red import FederatedNode, StarFederatedLearningSchema, TopologyManager, schema_factory

RED_CONFIG = {"number_of_clients": 3, "federated_learning_rounds": 2, "dataset_type": "digits", "model_type": "softmax"}


def test_the_factory_returns_a_registered_executor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schemas.schema, "_schemas", dict(schemas.schema._schemas))
    monkeypatch.setattr(schemas.schema, "_pending_plugins", schemas.schema._pending_plugins)
    monkeypatch.setattr(schemas.schema, "_pending_reserved", schemas.schema._pending_reserved)
    schema_factory.register("OwnSchema", lambda config, log: (config, log))
    assert schema_factory("OwnSchema", "ring", None)("config", "log") == ("config", "log")
    with pytest.raises(ValueError, match="OwnShema"):
        schema_factory("OwnShema", "ring", None)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*is byzflow's network of this name")
def test_a_built_in_executor_trains(tmp_path: Any) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("".join(f"{key}: {value}\n" for key, value in RED_CONFIG.items()))
    attributes = SimpleNamespace(**{key.upper(): value for key, value in RED_CONFIG.items()})
    for config in (RED_CONFIG, file, attributes):
        assert len(schema_factory("DecentralizedFederatedLearning", "ring")(config, None)) == 2
    assert len(schema_factory("TraditionalFederatedLearning", "star")(RED_CONFIG, None)) == 2
    with pytest.raises(ValueError, match="ring"):
        schema_factory("TraditionalFederatedLearning", "ring")(RED_CONFIG, None)
    with pytest.raises(ArgumentError, match="config"):
        schema_factory("TraditionalFederatedLearning", "star")(None, None)


def test_a_star_pulls_the_version_of_its_server() -> None:
    class Publisher(FederatedNode):
        def train(self, **kwargs: Any) -> None:
            self.update_version(weights=1)
            self.update_version(weights=2)

    with StarFederatedLearningSchema(Publisher, Publisher, server_id="hub") as federation:
        federation.train(blocking=True)
        version = federation.pull_version()
    assert (version["id"], version["version"], version["n_version"], version["model"]) == ("hub", 2, 2, {"weights": 2})


def test_the_graph_follows_the_topology() -> None:
    manager = TopologyManager()
    assert not hasattr(manager, "graph")
    with pytest.raises(ArgumentError, match="k=2"):
        manager.link_nodes([*"abcde"], "ring", 2)
    manager.link_nodes([*"abcde"], "k_connect", 2)
    try:
        assert set(dict(manager.graph.degree).values()) == {2}
        manager.update_topology("star")
        manager.handle_node_failure("e")
        assert nx.betweenness_centrality(manager._graph) == {"a": 1, "b": 0, "c": 0, "d": 0}
        with pytest.raises(nx.NetworkXError):  # a change of the copy would have no effect
            manager.graph.remove_node("a")
        manager.graph = "a subclass's own"  # type: ignore[attr-defined]
        assert manager.graph == "a subclass's own"
    finally:
        manager.close()
