"""The stateful "auto" inside other operators, under searching attacks, and in a run that resumes with another rule."""

import asyncio

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, aggregate_over
from byzflow.config.build import build_federation
from byzflow.config.config import parse_config
from byzflow.graph import NodeScheduler, RobustOp, make_single_operator_graph
from byzflow_flower import Robust
from tests.flower import federation as flower
from tests.packaging.temporary_plugins import (
    temp_site_packages,  # noqa: F401 (a fixture)
)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("aggregator", "attack", "backend", "validates"),
    [
        ("layerwise(rule=auto)", "sign_flip", "inline", False),
        ("gas(rule=nnm | auto, p=2)", "sign_flip", "inline", False),
        ("auto", "opt_ipm(evaluations=20)", "inline", True),
        ("clipping(c=1) | auto", "label_flip", "thread:", True),
    ],
)
def test_auto_uses_the_share_of_the_server_only_where_it_can(aggregator, attack, backend, validates) -> None:
    settings = {
        "nodes": {"count": 4, "byzantine": 1, "backend": backend},
        "data": {"name": "synthetic", "train": 100, "test": 20, "server_share": 0.1},
        "model": {"name": "softmax"},
        "attack": {"name": attack},
        "aggregation": {"aggregator": aggregator},
    }
    federation = build_federation(parse_config(settings, "test"), "star")
    assert not federation.train(1)[0].fault([3])
    assert ("vetted_mean" in federation.aggregator) == validates


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", ["auto", "nnm | auto"])
def test_an_attack_searches_against_auto_in_gossip(aggregator) -> None:
    samples = torch.ones(8, 2), torch.zeros(8, dtype=torch.long)
    nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), samples) for _ in range(3)]
    attacker = byzflow.AttackNode("opt_ipm(evaluations=20)")
    history = byzflow.Federation([*nodes, attacker], "complete", aggregator, f=1, begin="copy").train(2)
    assert [report.fault([3]) for report in history] == ["", ""]


@pytest.mark.parametrize("names", [("weight", "norm.running_mean"), ("norm.running_mean",)])
def test_pools_and_graphs_take_state_dicts_with_statistics_and_their_momenta(names) -> None:
    rows = [dict.fromkeys(names, torch.full((2,), float(k))) for k in range(3)]
    spec = "momentum | median"
    graph = make_single_operator_graph(node_name="out", operator=RobustOp(spec), input_keys=["rows", "momentum"])

    async def aggregate_in_graph_and_pool():
        outputs = await NodeScheduler(graph).run({"rows": rows, "momentum": rows})
        async with ActorPool(ActorPoolConfig("thread:", 2)) as pool:
            return [outputs["out"], await aggregate_over(pool, spec, rows, momentum=rows)]

    torch.testing.assert_close(asyncio.run(aggregate_in_graph_and_pool()), [rows[1], rows[1]])


@pytest.mark.medium
@pytest.mark.parametrize(("aggregator", "f"), [("median", 1), ("auto", 0)])
def test_a_flower_run_with_auto_resumes_with_another_aggregator(aggregator, f, tmp_path) -> None:
    flower.run_strategy(Robust(FedAvg(), "auto", f=1, checkpoint=tmp_path), flower.make_grid(), rounds=1)
    resumed = Robust(FedAvg(), aggregator, f=f, checkpoint=tmp_path)
    flower.run_strategy(resumed, flower.make_grid(), rounds=2)
    assert [(audit.server_round, audit.kept_model) for audit in resumed.audit] == [(2, "")]
