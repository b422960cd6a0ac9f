"""Settings of ByzPy and Red that have no effect, or protect nobody, say so."""

import asyncio

import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.errors import ArgumentError
from byzflow.graph import run_operator
from byzflow.graph.scheduler import _warn_of_unused_pool
from byzflow_compat import byzpy
from byzflow_compat.byzpy.nodes_file import translate
from byzflow_compat.red import FederatedNode, TopologyManager, VirtualNode, ray
from byzflow_compat.red.nodes import _warn_once


@pytest.mark.parametrize("method", ["coordinate_wise_median", "trimmed_mean"])
@pytest.mark.parametrize(("workers", "warnings"), [(2, 1), (3, 0)])
def test_an_attacker_that_the_file_does_not_withstand(method, workers, warnings):
    members, notes = [{"id": id, "type": "honest" if id else "byzantine"} for id in range(workers)], []
    file = {"server": {"host": "a"}, "workers": members, "aggregation": {"method": method}, "model": {"name": "mlp"}}
    translate(file, "f.yaml", notes.append)
    assert sum("withstands 0" in note for note in notes) == len(notes) == warnings


def test_restarts_of_red(caplog):
    @ray.remote(num_gpus=1)
    class PlainNode(FederatedNode):
        pass

    @ray.remote(max_restarts=37)
    class RestartingNode(PlainNode):
        pass

    VirtualNode(PlainNode, "a").build()
    assert not caplog.text
    assert ray.remote(max_restarts=3)(dict) is dict
    _warn_once.cache_clear()
    for id in "ab":
        VirtualNode(RestartingNode, id).build()
    assert caplog.text.count("max_restarts=37 has no effect") == 1


def test_a_pool_that_an_aggregator_does_not_use(caplog):
    async def aggregate_twice():
        async with ActorPool(ActorPoolConfig("thread:")) as pool:
            for _ in range(2):
                await run_operator("clipping(c=63.0) | median", {"rows": torch.ones(3, 2)}, pool=pool)

    _warn_of_unused_pool.cache_clear()
    asyncio.run(aggregate_twice())
    assert caplog.text.count("spread=True") == 1


def test_names_of_byzpy_and_red():
    assert byzpy.UCXRemoteActorBackend("127.0.0.1", 9).url == "ucx://127.0.0.1:9"
    manager = TopologyManager()
    manager.link_nodes(node_ids=["a", "b", "c", "d"], topology="ring")
    assert sorted(manager.get_neighbors("a")) == ["b", "d"]
    with pytest.raises(ArgumentError, match="one graph"):
        manager.link_nodes(["a", "b"])
