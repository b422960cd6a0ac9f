"""Layer-wise aggregators give the result of `byzflow.aggregate` on state dicts in every kind of federation."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import byzflow
from byzflow import ledger
from byzflow.aggregation.arrays.layers import join_layers, split_layers
from byzflow.aggregation.state import load_state
from byzflow.errors import ByzflowError
from byzflow.federation import AttackNode, Checkpoint, Clusters, Federation, LearnerNode, Reports, Rounds
from tests.federation import remote_runs
from tests.ports import free_port

pytestmark = pytest.mark.medium

LAYERWISE = "layerwise(rule=krum)"
FILTER = "arc | direction_filter | caf"
N = 7


def make_model() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3))


def make_node(seed: int, trigger: bool = False) -> LearnerNode:
    generator = torch.Generator().manual_seed(seed)
    x, y = torch.randn(24, 6, generator=generator), torch.randint(3, (24,), generator=generator)
    if trigger:  # only node 0 uses the last input
        x[:, -1] = 0 if seed else 3
    return LearnerNode(make_model(), (x, y), lr=0.3, batch_size=8, seed=seed)


def make_nodes(trigger: bool = False) -> list[LearnerNode]:
    return [make_node(seed, trigger) for seed in range(N)]


def make_nodes_without_layers() -> list[LearnerNode]:
    """Return nodes that do not tell their layers, as users' own nodes and those of earlier releases."""
    nodes = make_nodes()
    for node in nodes:
        node.describe_layers = None
    return nodes


def as_state_dict(vector: Tensor) -> dict[str, Tensor]:
    model = make_model()
    nn.utils.vector_to_parameters(vector, model.parameters())
    return dict(model.state_dict())


def test_layers_are_views_of_the_vector() -> None:
    node = make_node(0)
    vector = node.get_parameters()
    layers = split_layers(vector, node.describe_layers())
    torch.testing.assert_close(layers, dict(make_model().state_dict()), rtol=0, atol=0)
    assert {layer.untyped_storage().data_ptr() for layer in layers.values()} == {vector.data_ptr()}
    assert torch.equal(join_layers(layers), vector)


@pytest.mark.parametrize("spec", [LAYERWISE, "arc | layerwise(rule=caf)"])
def test_the_step_of_a_star_is_the_aggregate_of_state_dicts(spec: str) -> None:
    nodes, start = make_nodes(), make_model().state_dict()
    updates = [node.local_update() for node in make_nodes()]
    expected = byzflow.aggregate(spec, [*map(as_state_dict, updates)], f=1)
    Federation(nodes, "star", spec, f=1).train(1)
    torch.testing.assert_close(nodes[0].trained(), {name: start[name] + expected[name] for name in start})
    assert not torch.allclose(join_layers(expected), byzflow.aggregate(spec, updates, f=1), atol=1e-4)


@pytest.mark.parametrize(
    ("graph", "lockstep"),
    [("mesh", False), ("mesh", True), (Clusters(count=1), False)],
    ids=["gossip", "lockstep", "cluster"],
)
def test_peers_mix_each_layer_separately(graph: Any, lockstep: bool) -> None:
    nodes, spec = make_nodes(), "layerwise(rule=multi_krum)"
    models = [node.half_step() for node in make_nodes()]
    expected = byzflow.aggregate(spec, [*map(as_state_dict, models)], f=2)
    Federation(nodes, graph, spec, f=2, rounds=Rounds(lockstep=lockstep)).train(1)
    for node in nodes:
        torch.testing.assert_close(node.trained(), expected)
    assert not torch.allclose(join_layers(expected), byzflow.aggregate(spec, models, f=2), atol=1e-4)


def test_the_heads_of_clusters_mix_each_layer_separately(caplog: pytest.LogCaptureFixture) -> None:
    nodes, spec = make_nodes(), "layerwise(rule=medoid)"
    expected = byzflow.aggregate(spec, [as_state_dict(node.half_step()) for node in make_nodes()])
    Federation(nodes, Clusters(count=N, period=1, between=spec), "mean").train(1)
    torch.testing.assert_close(nodes[3].trained(), expected)
    assert "one layer" not in caplog.text


@pytest.mark.slow
def test_an_attacker_searches_against_the_layers() -> None:
    attack = "opt_ipm(evaluations=50)"
    nodes, start, spec = make_nodes(), make_model().state_dict(), "layerwise(rule=multi_krum)"
    updates = [node.local_update() for node in make_nodes()]
    honest = [*map(as_state_dict, updates)]
    sent = byzflow.attack(attack, honest, f=2, against=spec)
    expected = byzflow.aggregate(spec, [*honest, *sent], f=2)
    Federation([*nodes, AttackNode(attack), AttackNode(attack)], "star", spec, f=2).train(1)
    torch.testing.assert_close(nodes[0].trained(), {name: start[name] + expected[name] for name in start})
    assert not torch.allclose(join_layers(sent[0]), byzflow.attack(attack, updates, f=2, against=spec)[0], atol=1e-4)


def test_a_malicious_node_does_not_choose_the_layers() -> None:
    class FalseLayersAttacker(AttackNode):
        def describe_layers(self) -> dict[str, tuple[int, ...]]:
            return {"all": (53,)}

    models = []
    for attacker in (AttackNode("ipm"), FalseLayersAttacker("ipm")):
        nodes = make_nodes()
        Federation([attacker, *nodes], "star", LAYERWISE, f=1).train(2)
        models.append(nodes[0].get_parameters())
    assert torch.equal(*models)


def test_a_ledger_with_layers_can_be_checked(tmp_path: Path) -> None:
    Federation(make_nodes(), "star", LAYERWISE, f=1, reports=Reports(ledger=tmp_path)).train(2)
    assert len([*ledger.read_entries(tmp_path / "server.jsonl")]) == 2
    assert ledger.check(tmp_path / "server.jsonl", tmp_path / ledger.INPUTS) == []


@pytest.mark.parametrize("spec", ["momentum | layerwise(rule=krum)", "layerwise(rule=centered_clipping(tau=0.05))"])
def test_a_resumed_run_equals_an_unbroken_one(spec: str, tmp_path: Path) -> None:
    unbroken, resumed = make_nodes(), make_nodes()
    Federation(unbroken, "star", spec, f=1).train(4)
    Federation(make_nodes(), "star", spec, f=1, checkpoint=Checkpoint(tmp_path)).train(2)
    Federation(resumed, "star", spec, f=1, checkpoint=Checkpoint(tmp_path, resume=True)).train(2)
    assert torch.equal(resumed[0].get_parameters(), unbroken[0].get_parameters())


def test_a_checkpoint_of_a_run_with_one_layer_resumes_with_layers(tmp_path: Path) -> None:
    spec, before, after = "layerwise(rule=centered_clipping(tau=0.05))", make_nodes_without_layers(), make_nodes()
    Federation(before, "star", spec, f=1, checkpoint=Checkpoint(tmp_path)).train(1)
    center = as_state_dict(load_state(tmp_path / "federation.safetensors")["memory"]["server"]["center"])
    start = before[0].trained()
    step = byzflow.aggregate(spec, [as_state_dict(node.local_update()) for node in before], f=1, center=center)
    Federation(after, "star", spec, f=1, checkpoint=Checkpoint(tmp_path, resume=True)).train(1)
    torch.testing.assert_close(after[0].trained(), {name: start[name] + step[name] for name in start})


def test_direction_filter_has_the_weights_and_the_memory_of_plain_calls() -> None:
    nodes, reference_nodes, operator, state = (
        make_nodes(trigger=True),
        make_nodes(trigger=True),
        byzflow.parse(FILTER, f=1),
        {},
    )
    for report in Federation(nodes, "star", FILTER, f=1).train(3):
        result = operator.explain([as_state_dict(node.local_update()) for node in reference_nodes], **state)
        state = dict(result.state)
        for node in reference_nodes:
            node.apply_server_update(join_layers(result.value))
        assert report.weights[0] == 0
        assert [*report.weights.values()] == pytest.approx(result.weights.tolist())
    assert torch.equal(nodes[1].get_parameters(), reference_nodes[1].get_parameters())


def test_direction_filter_resumes_with_sampled_nodes(tmp_path: Path) -> None:
    def train_and_load_state(rounds: int, folder: Path) -> dict[str, Any]:
        options = {"rounds": Rounds(fraction=0.7), "checkpoint": Checkpoint(folder, resume=folder.exists())}
        Federation(make_nodes(trigger=True), "star", FILTER, f=1, **options).train(rounds)
        saved = load_state(folder / "federation.safetensors")
        evidence = saved["memory"]["server"].pop("node evidence")
        scores = {
            str(node): {name: value for name, value in entry.items() if not isinstance(value, str)}
            for node, entry in evidence.items()
        }
        return {"model": saved["nodes"][1]["vector"], "evidence": scores, **saved["memory"]["server"]}

    unbroken = train_and_load_state(4, tmp_path / "unbroken")
    assert len(train_and_load_state(1, tmp_path / "resumed")["moments"]) < N
    torch.testing.assert_close(train_and_load_state(3, tmp_path / "resumed"), unbroken, rtol=0, atol=0)
    assert unbroken["drop_counts"][0] > 0


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["loss_selection", "direction_filter | loss_selection"])
def test_only_an_attacker_that_knows_the_samples_uses_the_loss_of_the_server(spec: str) -> None:
    start, honest = make_node(0).get_parameters(), [node.local_update() for node in make_nodes()[:3]]
    rows, target, models = [*map(as_state_dict, honest)], start - sum(honest), []
    state = {"server_loss": lambda step: (start + join_layers(step) - target).norm()}  # it prefers the attack
    for attack in ("opt_ipm(evaluations=20)", "opt_ipm(evaluations=20, knows_samples=true)"):
        nodes, known = make_nodes()[:3], state if "knows" in attack else None
        sent = byzflow.attack(attack, rows, f=1, against=spec, against_state=known)
        Federation([*nodes, AttackNode(attack)], "star", spec, server_loss=lambda x: (x - target).norm()).train(1)
        models.append(nodes[0].get_parameters())
        torch.testing.assert_close(models[-1], start + join_layers(byzflow.aggregate(spec, [*rows, *sent], **state)))
    assert not torch.allclose(*models)
    with pytest.raises(ByzflowError, match="knows_samples"):
        byzflow.attack(attack, rows, f=1, against=spec)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"topology": "mesh"}, "direction_filter.*whole models"),
        ({"topology": Clusters(count=3, between="direction_filter | median"), "aggregator": "median"}, "whole models"),
        ({"topology": "mesh", "aggregator": "loss_selection"}, "loss_selection.*server"),
        ({"aggregator": "layerwise(rule=direction_filter | median)"}, "layerwise.*matrices"),
        ({"aggregator": "gas(rule=direction_filter | median)"}, "gas.*matrices"),
        ({"aggregator": "layerwise(rule=loss_selection)"}, "layerwise.*whole model"),
        ({"reports": Reports(ledger="ledger")}, "direction_filter.*ledger"),
        ({"flat": True}, "direction_filter.*describe_layers"),
    ],
)
def test_runs_that_cannot_work_are_refused_before_they_train(
    options: dict[str, Any], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    options = {"aggregator": FILTER, "f": 1} | options
    nodes = make_nodes_without_layers() if options.pop("flat", False) else make_nodes()
    with pytest.raises(ByzflowError, match=message) as error:
        Federation(nodes, **options).train(1)
    assert "\n" not in str(error.value)
    assert all(node.learner.last_batch is None for node in nodes)


def test_the_server_of_processes_has_the_layers_of_its_model() -> None:
    aggregation, federation = {"aggregator": "direction_filter | layerwise(rule=medoid)"}, {"rounds": 2, "quorum": 4}
    settings = remote_runs.make_star_settings(free_port(), honest=4, aggregation=aggregation, federation=federation)
    server, _ = asyncio.run(remote_runs.run_star(settings))
    assert len(server.aggregator.state["moments"]) == 4
    assert server.model.digest() == remote_runs.compute_simulated_digest(settings)
