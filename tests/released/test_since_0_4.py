"""Programs of version 0.4 that meet the names, the guards and the stateful "auto" of later versions."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, aggregate_over
from byzflow.config.build import build_federation
from byzflow.config.config import parse_config
from byzflow.errors import BrokenPlugin, SpecError
from byzflow.graph import NodeScheduler, RobustOp, make_single_operator_graph
from byzflow.registry.auto import choose_policy, describe_choice
from byzflow.registry.policies import Policy, read_policy
from byzflow_flower import Robust
from byzflow_lightning import RobustReducer
from tests.flower import federation as flower
from tests.packaging.temporary_plugins import (
    install_plugin,
    make_plugin_source,
    temp_site_packages,  # noqa: F401 (a fixture)
)
from tests.released.archives import MEANINGS
from tests.released.record import TEMPLATE
from tests.released.releases import FOLDER, import_program

tools = import_program(TEMPLATE / MEANINGS / "tools.py")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("name", "kind", "fallback"),
    [
        ("screened_mean", "server", "clamped_mean"),
        ("vetted_mean", "validated", "validated_mean(readmission=0.5, memory=true, harm_tolerance=0.3)"),
        ("screened_gossip", "gossip", "clamped_gossip"),
        ("monitored_mean", "ddp", "arc | caf"),
    ],
)
def test_auto_runs_beside_a_plugin_with_the_name_of_its_rule(name, kind, fallback, temp_site_packages) -> None:  # noqa: F811
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source(name))
    with pytest.warns(BrokenPlugin):
        assert choose_policy("auto", kind).rule == fallback
    assert choose_policy("auto", kind, read_policy({"auto_rule": fallback})).rule == fallback
    assert "began" not in describe_choice(fallback, Policy(fallback))
    assert type(byzflow.parse(name)).__module__ == "acme_rules"
    with pytest.raises(SpecError, match="acme-rules hides it"):  # this run began before the plugin was installed
        choose_policy("auto", kind, read_policy({"auto_rule": name}))


def test_an_unregistered_class_keeps_a_later_name() -> None:
    @dataclass(frozen=True)
    class UnregisteredMean(byzflow.CoordinateWise):
        name = "screened_mean"

        def columns(self, x):
            return x.mean(0)

    assert (
        byzflow.parse("screened_mean", registry=byzflow.installed().including([UnregisteredMean])) == UnregisteredMean()
    )


@pytest.mark.medium
@pytest.mark.parametrize(
    ("aggregator", "attack", "backend", "validates"),
    [
        ("layerwise(rule=auto)", "sign_flip", "inline", False),
        ("gas(rule=nnm | auto, p=2)", "sign_flip", "inline", False),
        ("auto", "opt_ipm(evaluations=20)", "inline", True),
        ("auto", "adaptive_backdoor", "thread:", False),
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


def test_ranks_that_began_with_auto_alone_resume_with_it_in_a_chain() -> None:
    reducer = RobustReducer("layerwise(rule=auto)", f=1)
    expected = reducer.aggregator
    reducer.load_state_dict(RobustReducer("auto", f=1).state_dict())
    assert reducer.aggregator == expected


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


@pytest.mark.parametrize("overlap", [False, True])
def test_a_reducer_may_override_note_audit(overlap) -> None:
    audits = []

    class AuditRecordingReducer(RobustReducer):
        def note_audit(self, audit, group, loss_scale=1.0):
            audits.append(audit)
            super().note_audit(audit, group, loss_scale)

    def reduce_one_gradient(rank):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        reducer = AuditRecordingReducer("mean")
        reducer.attach(model, overlap=overlap)
        model(torch.ones(2)).sum().backward()
        reducer.reduce(torch.optim.SGD(model.parameters(), lr=0.1))

    tools.run_on_ranks(reduce_one_gradient, 1)
    assert audits


@pytest.mark.medium
def test_an_early_round_of_the_plain_linear_fit_keeps_its_marks(tmp_path) -> None:
    file = FOLDER / "0.4.0" / MEANINGS / "stored_fits" / "run.toml"
    settings = "model.name=linear", "model.keep=best", f"model.file={tmp_path / 'model.safetensors'}"
    result = tools.read_json("run", str(file), *(f"--set={setting}" for setting in settings))
    assert result["coefficients"]["yes"]["marks"] == {"(intercept)": "early", "dose": "early"}


@pytest.mark.medium
@pytest.mark.parametrize(("aggregator", "f"), [("median", 1), ("auto", 0)])
def test_a_flower_run_with_auto_resumes_with_another_aggregator(aggregator, f, tmp_path) -> None:
    flower.run_strategy(Robust(FedAvg(), "auto", f=1, checkpoint=tmp_path), flower.make_grid(), rounds=1)
    resumed = Robust(FedAvg(), aggregator, f=f, checkpoint=tmp_path)
    flower.run_strategy(resumed, flower.make_grid(), rounds=2)
    assert [(audit.server_round, audit.kept_model) for audit in resumed.audit] == [(2, "")]


def test_a_newly_prefixed_key_of_another_type_stays_with_the_app(caplog) -> None:
    strategy = Robust.from_run_config(FedAvg(), {"f": 1, "robust-aggregator": True}, aggregator="median")
    assert strategy.operator.name == "median"
    assert "leaves it to your app" in caplog.text
