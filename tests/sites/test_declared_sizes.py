"""Declared sizes in a `Federation`, in `byzflow run` and in `byzflow node`."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
import torch

from byzflow import ByzflowError, Federation
from byzflow.config import schemas
from byzflow.config.config import parse_config
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.peers.network.messages import Heard
from byzflow.registry.spec import parse_aggregator
from tests.federation.remote_runs import make_star_settings, run_star
from tests.ports import free_port

SIZES = [20000, 600, 100, 40]


def make_federation(sizes: Any = SIZES, **sections: Any) -> Federation:
    settings = {"nodes": {"count": 4, "sizes": sizes}, "data": {"name": "synthetic"}, "model": {"name": "softmax"}}
    settings["aggregation"] = {"f": 0}
    config = parse_config(
        {name: settings.get(name, {}) | sections.get(name, {}) for name in settings | sections}, "the file"
    )
    return schemas.find_schema(config)(config)


def test_the_mean_weighs_nodes_by_their_sizes(tmp_path: Path) -> None:
    report = make_federation(federation={"ledger": str(tmp_path)}).train(1)[0]
    assert [*report.weights.values()] == pytest.approx([size / sum(SIZES) for size in SIZES])
    assert '"sizes"' in (tmp_path / "server.jsonl").read_text()


def test_a_simulation_takes_the_true_sizes() -> None:
    run = make_federation("samples", data={"partition": "quantity_skew"})
    samples = [run[node].samples() for node in range(4)]
    assert [*run.train(1)[0].weights.values()] == pytest.approx([count / 2000 for count in samples])


def test_sizes_follow_their_nodes_when_some_are_missing_or_rejected() -> None:
    aggregator = NodeAggregator(parse_aggregator("mean"))
    aggregator.sizes = {"late": 1000, "broken": 500, "a": 3, "b": 1}
    heard = Heard({"broken": "text", "b": torch.zeros(2), "a": torch.ones(2)}, missing=("late",))
    assert aggregator.aggregate(heard).value.tolist() == pytest.approx([0.75, 0.75])


def test_the_remaining_protection_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    make_federation(aggregation={"f": 1})
    assert re.search(r"site 0 .*96 %.*trust", caplog.text)


@pytest.mark.medium
def test_a_server_process_uses_declared_sizes() -> None:
    settings = make_star_settings(
        free_port(), honest=4, nodes={"sizes": SIZES}, aggregation={"aggregator": "arc | caf"}
    )
    server, _ = asyncio.run(run_star(settings))
    assert server.history[-1].weights[0] > 0.9


@pytest.mark.parametrize(
    ("sizes", "sections", "message"),
    [
        ([1, 2], {}, r"nodes.sizes: .*4 nodes, got 2"),
        ({"0": 1, "1": 2, "2": 3}, {}, "add one for 3"),
        (dict.fromkeys("01237", 1), {}, "not there: 7"),
        ([1, 2, 0, 4], {}, r"nodes.sizes: .*site 2 .*> 0"),
        (SIZES, {"federation": {"topology": "ring"}}, "nodes.sizes: needs a server"),
        (SIZES, {"aggregation": {"sample_weights": True}}, "aggregation.sample_weights"),
    ],
)
def test_sizes_that_cannot_work_are_refused(sizes: Any, sections: dict[str, Any], message: str) -> None:
    with pytest.raises(ByzflowError, match=message):
        make_federation(sizes, **sections)
