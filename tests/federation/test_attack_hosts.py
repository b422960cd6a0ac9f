"""Each attack of the catalogue sends the same vectors in each host, also after a resume.

The honest vectors depend on the round alone. The aggregator has a centre and a memory of each sender, and its result
changes with each coordinate of the attack. So equal results show equal attacks.
"""

import re
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow import AttackNode, Federation
from byzflow.aggregation.participation import aggregate_round
from byzflow.config.config import parse_config
from byzflow.errors import FederationError
from byzflow.experiments.identity import resolve_id_settings
from byzflow.federation import Checkpoint, Reports
from byzflow.federation.nodes import ByzantineNode
from byzflow.parameters import list_parameters
from byzflow.poisoning import LocalAttack
from byzflow.registry.plugins import installed
from byzflow.registry.spec import parse_attack
from byzflow_flower import AttackedGrid, LocalGrid, Robust
from byzflow_flower.mods import send
from byzflow_lightning.virtual_workers.attack_step import AttackStep
from tests.federation.stub_nodes import FixedGradientNode

H, F, D, ROUNDS, RESUME_ROUND = 6, 2, 5, 4, 2
RULE = "momentum(beta=0.5) | centered_clipping(tau=1.5)"
HONEST = torch.randn(ROUNDS, H, D, generator=torch.Generator().manual_seed(0), dtype=torch.float64) + 0.5
NO_EVALUATION = Reports(evaluate_every=0)
STATEFUL_ATTACKS = [
    "rop",
    "poisoned_fl(window=2)",
    "mimic_adaptive(warmup=2)",
    "undo_progress(evaluations=20)",
    "shape_search(evaluations=3)",
    "switching(first=rop, second=mimic_adaptive)",
]


def list_star_attacks():
    """Return the attacks on the vectors of a star. The others need a model, or gossip."""
    specs = ["mixture(first=rop, second=gaussian)", "sampled(attack=opt_ipm(evaluations=20), low=1)"]
    for entry in installed().of_kind("attack"):
        cls = entry.operator
        if cls.poisons or cls.starts_from_own or issubclass(cls, LocalAttack):
            continue
        if cls.name not in ("mixture", "switching", "sampled"):
            searches = any(parameter.name == "evaluations" for parameter in list_parameters(cls))
            specs.append(f"{cls.name}(evaluations=20)" if searches else cls.name)
    return specs


def make_attacker_vectors(attack, honest):
    """Return the attackers' own vectors. Without data, they take these in a federation."""
    return list(honest[:F]) if attack.knowledge != "omniscient" else [honest.mean(0)] * F


@cache
def sum_reference_aggregates(spec, has_own):
    """Return the sum of the aggregates in a loop that passes all arguments, as the manual describes them."""
    attack, rule = parse_attack(spec, F), byzflow.parse(RULE)
    total, attack_state, rule_state = 0, {}, {}
    for honest in HONEST:
        offers = {"against": rule, "against_state": rule_state, "center": rule_state.get("center")}
        if has_own or attack.knowledge != "omniscient":
            offers["own"] = make_attacker_vectors(attack, honest)
        extras = {name: value for name, value in offers.items() if name in attack.accepts and value is not None}
        sent = attack.explain(list(honest), **extras, **attack_state)
        result = aggregate_round(rule, [*honest, *sent.value], f=F, extras=rule_state)
        total, attack_state, rule_state = total + result.value, sent.state, result.state
    return total


class ScriptedNode(FixedGradientNode):
    """Sends its vector of `HONEST` in each round."""

    def __init__(self, index):
        super().__init__([0.0] * D, torch.float64)
        self.index = index

    def honest_gradient_for_next_batch(self):
        self.asked += 1
        return HONEST[self.asked - 1, self.index]

    def half_step(self):
        return self.x + self.honest_gradient_for_next_batch()

    def state(self):
        return {"x": self.x, "asked": self.asked}

    def load_state(self, state):
        self.x, self.asked = state["x"], state["asked"]


def sum_federation_aggregates(spec, folder, stops, graph="star", rule=RULE):
    for done, rounds in pairwise((0, *stops)):
        nodes = [*map(ScriptedNode, range(H)), *(AttackNode(spec) for _ in range(F))]
        checkpoint = Checkpoint(folder, every=RESUME_ROUND, resume=done > 0)
        federation = Federation(nodes, graph, rule, F, reports=NO_EVALUATION, checkpoint=checkpoint)
        history = federation.train(rounds - done)
        assert not any(report.errors for report in history)
    return -nodes[0].x


def sum_flower_aggregates(spec, folder, stops):
    app = ClientApp()

    @app.train()
    def send_scripted_update(message, context):
        honest = HONEST[message.content["config"]["server-round"] - 1]
        update = [*honest, *make_attacker_vectors(parse_attack(spec, F), honest)][context.node_id - 10]
        arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + update.numpy()])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    for rounds in stops:
        strategy = Robust(FedAvg(fraction_evaluate=0.0), RULE, f=F, checkpoint=folder, differences=())
        clients = LocalGrid(dict.fromkeys(range(10, 10 + H + F), app))
        against = strategy if "against" in parse_attack(spec, F).accepts else None
        grid = AttackedGrid(clients, spec, nodes=range(10 + H, 10 + H + F), against=against)
        arrays = strategy.start(grid, ArrayRecord([np.zeros(D)]), num_rounds=rounds).arrays
    return torch.tensor(arrays.to_numpy_ndarrays()[0])


def sum_lightning_aggregates(spec, folder, stops):
    attack, total, saved = parse_attack(spec, F), 0, ({}, [])
    for first, last in pairwise((0, *stops)):
        step = AttackStep(byzflow.parse(RULE), attack, H + F, F)
        step.load_state_dict(*saved)
        for honest in HONEST[first:last]:
            own = [{"w": row} for row in make_attacker_vectors(attack, honest)]
            total = total + step.aggregate(own, [{"w": row} for row in honest], audit=False).value["w"]
        saved = step.state_dict({"w": torch.zeros(D, dtype=torch.float64)}), step.list_per_row_names()
    return total


HOSTS = {
    "federation": sum_federation_aggregates,
    "flower": sum_flower_aggregates,
    "lightning": sum_lightning_aggregates,
}


def assert_host_matches_reference(host, spec, folder, stops):
    uses_own = spec.startswith(("hide_in_noise", "sampled"))  # attackers without data replace it by honest vectors
    expected = sum_reference_aggregates(spec, has_own=uses_own and host != "federation")
    torch.testing.assert_close(
        HOSTS[host](spec, folder, stops), expected, rtol=1e-5, atol=1e-5, msg=lambda text: f"{spec}: {text}"
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:alie")
@pytest.mark.parametrize("host", HOSTS)
def test_each_attack_sends_the_vectors_of_an_own_loop(host):
    specs = list_star_attacks()
    assert len(specs) > 25
    for spec in specs:
        assert_host_matches_reference(host, spec, None, (ROUNDS,))


@pytest.mark.medium
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("spec", STATEFUL_ATTACKS)
def test_an_attack_keeps_its_state_over_a_resume(host, spec, tmp_path):
    assert_host_matches_reference(host, spec, tmp_path, (RESUME_ROUND, ROUNDS))


@dataclass(frozen=True)
class RecordingAttack(byzflow.Attack, byzflow.Mixing):
    """Send the honest mean, and record the arguments."""

    name: ClassVar[str] = "spy"
    vectors: ClassVar[tuple[str, ...]] = ("center",)
    recorded_extras: ClassVar[list[Any]] = []

    def weights(self, gram, *, calls=0, round=0, against=None, against_state=None):
        return gram.mean_of(range(gram.n))

    def run(self, rows, **extras):
        self.recorded_extras.append(extras)
        return super().run(rows, **extras)

    def remember(self, step):
        return {"calls": step.extras.get("calls", 0) + 1}


def test_in_gossip_an_attack_knows_each_receiver_and_has_a_memory_of_each():
    RecordingAttack.recorded_extras.clear()
    nodes = [*map(ScriptedNode, range(3)), AttackNode(RecordingAttack(f=1))]
    federation = Federation(nodes, "full", "centered_clipping(tau=1)", 1, reports=NO_EVALUATION)
    federation.train(2)
    assert [(extras.get("calls", 0), extras["round"]) for extras in RecordingAttack.recorded_extras] == 3 * [
        (0, 0)
    ] + 3 * [(1, 1)]
    for extras in RecordingAttack.recorded_extras[3:]:
        assert torch.equal(extras["center"], extras["against_state"]["center"])


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["rop", "mimic_adaptive(warmup=3)"])
def test_gossip_resumes_with_the_same_attack(spec, tmp_path):
    whole = sum_federation_aggregates(spec, tmp_path / "whole", (ROUNDS,), "full")
    torch.testing.assert_close(
        sum_federation_aggregates(spec, tmp_path / "parts", (RESUME_ROUND, ROUNDS), "full"), whole
    )


@pytest.mark.parametrize(("graph", "tau"), [("star", 2), ("full", 3)])
def test_an_attacker_with_only_its_own_data_gets_a_warning_in_place_of_the_state(graph, tau, caplog):
    def train_with_aggregator(rule):
        nodes = [*map(ScriptedNode, range(3)), AttackNode(RecordingAttack(f=1), ScriptedNode(3))]
        history = Federation(nodes, graph, rule, 1, reports=NO_EVALUATION).train(2)
        assert not any(report.errors for report in history)

    train_with_aggregator("median")
    assert "too weak" not in caplog.text
    RecordingAttack.recorded_extras.clear()
    train_with_aggregator(f"centered_clipping(tau={tau})")
    assert len(re.findall(r"spy .*too weak.*centered_clipping", caplog.text)) == 1
    assert not any("against_state" in extras for extras in RecordingAttack.recorded_extras)
    assert "center" in RecordingAttack.recorded_extras[-1]


@dataclass(frozen=True)
class StateRequiringAttack(byzflow.Attack, byzflow.Mixing):
    """Send the honest mean. The aggregator's state has no default."""

    name: ClassVar[str] = "needs_state"

    def weights(self, gram, *, against_state):
        return gram.mean_of(range(gram.n))


@dataclass(frozen=True)
class StateRequiringAttackWithMemory(StateRequiringAttack):
    def remember(self, step):
        return {}


@dataclass(frozen=True)
class DefaultStateAttack(StateRequiringAttack):
    def run(self, rows, **extras):
        return super().run(rows, **{"against_state": {}, **extras})


@pytest.mark.parametrize("graph", ["star", "full"])
def test_an_argument_that_the_attacker_lacks_ends_the_run(graph):
    def train_with_attack(attack):
        nodes = [*map(ScriptedNode, range(3)), AttackNode(attack, ScriptedNode(3))]
        return Federation(nodes, graph, "centered_clipping(tau=1)", 1, reports=NO_EVALUATION).train(1)

    for attack in StateRequiringAttack(f=1), StateRequiringAttackWithMemory(f=1):
        with pytest.raises(FederationError, match=r"needs_state needs against_state.*lacks"):
            train_with_attack(attack)
    assert not train_with_attack(DefaultStateAttack(f=1))[0].errors


@dataclass(frozen=True)
class FailingDefaultStateAttack(DefaultStateAttack):
    def weights(self, gram, *, against_state):
        raise TypeError("another mistake")


def test_another_type_error_of_an_attack_keeps_its_message():
    nodes = [*map(ScriptedNode, range(3)), AttackNode(FailingDefaultStateAttack(f=1), ScriptedNode(3))]
    (report,) = Federation(nodes, "star", "centered_clipping(tau=1)", 1, reports=NO_EVALUATION).train(1)
    assert report.errors == {3: "TypeError: another mistake"}


@dataclass(frozen=True)
class ListMemoryAttack(byzflow.Attack, byzflow.Mixing):
    """Send the honest mean backwards, and remember a list, which no checkpoint holds."""

    name: ClassVar[str] = "listing"

    def weights(self, gram, *, counts=()):
        return -gram.mean_of(range(gram.n))

    def remember(self, step):
        return {"counts": [*step.extras.get("counts", ()), step.rows.n]}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("run", [sum_federation_aggregates, sum_flower_aggregates])
def test_a_memory_that_cannot_be_saved_does_not_cost_the_checkpoint(run, tmp_path):
    torch.testing.assert_close(
        run(ListMemoryAttack(f=F), tmp_path, (RESUME_ROUND, ROUNDS)), run(ListMemoryAttack(f=F), None, (ROUNDS,))
    )
    assert list(tmp_path.glob("*.safetensors"))


def test_the_mod_of_one_client_attacks_with_a_memory_that_cannot_be_saved():
    app = ClientApp(mods=[send(ListMemoryAttack(f=1))])

    @app.train()
    def add_one_to_model(message, context):
        arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    result = FedAvg(fraction_evaluate=0.0).start(LocalGrid({10: app, 11: app}), ArrayRecord([np.zeros(2)]), 2)
    assert result.arrays.to_numpy_ndarrays()[0] == pytest.approx(-2)


class DelegatingAttackNode(ByzantineNode):
    """Passes its work on to an `AttackNode`."""

    def __init__(self, spec):
        inner = AttackNode(spec)
        self.attack_against = inner.attack_against
        self.lie = self.half_lie = inner.lie

    def byzantine_gradient(self, x=None, y=None, honest_grads=None):
        raise NotImplementedError


@pytest.mark.parametrize("graph", ["star", "full"])
def test_a_node_that_holds_an_attack_node_needs_no_method_for_the_target(graph):
    nodes = [*map(ScriptedNode, range(3)), DelegatingAttackNode("mixture(first=zero, second=ipm)")]
    history = Federation(nodes, graph, "median", 1, reports=NO_EVALUATION).train(2)
    assert not any(report.errors for report in history)


def test_the_mod_of_one_client_keeps_the_centre():
    app = ClientApp(mods=[send("rop(z=0)")])

    @app.train()
    def add_one_to_model(message, context):
        arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    honest = ClientApp()
    honest.train()(add_one_to_model)
    result = FedAvg(fraction_evaluate=0.0).start(LocalGrid({10: app, 11: honest}), ArrayRecord([np.zeros(2)]), 3)
    assert result.arrays.to_numpy_ndarrays()[0] == pytest.approx(1 / 2 + 3 / 4 + 7 / 8)


@dataclass(frozen=True)
class CallCountingMean(byzflow.Mixing):
    """Take the mean, and count the calls in a mapping."""

    name: ClassVar[str] = "counting"
    f: int = byzflow.parameters.faults()

    def weights(self, gram, *, totals=None):
        return gram.mean_of(range(gram.n))

    def remember(self, step):
        return {"totals": {"calls": step.extras.get("totals", {"calls": 0})["calls"] + 1}}


def test_flower_resumes_with_a_mapping_of_numbers_in_the_state(tmp_path):
    app = ClientApp()

    @app.train()
    def add_one_to_model(message, context):
        arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    first, second = (Robust(FedAvg(fraction_evaluate=0.0), CallCountingMean(f=1), f=1) for _ in range(2))
    grid = LocalGrid(dict.fromkeys(range(10, 14), app))
    model = first.start(grid, ArrayRecord([np.zeros(3)]), num_rounds=2).arrays
    first.save_state(tmp_path / "state")
    second.load_state(tmp_path / "state")
    second.start(grid, model, num_rounds=2)
    assert second.state["totals"] == {"calls": 4}


@pytest.mark.parametrize(
    ("attack", "aggregator", "graph", "was_weak"),
    [
        ("rop", "median", "star", True),
        ("mixture(first=ipm, second=mimic_adaptive)", "median", "star", True),
        ("opt_ipm", "bucketing | median", "star", True),
        ("fang_krum", "krum", "complete", True),
        ("label_flip", "ios", "complete", True),
        ("label_flip", "median", "complete", False),
        ("ipm", "ios", "complete", False),
        ("fang_krum", "krum", "star", False),
        ("opt_ipm", "arc | caf", "star", False),
        ("gaussian", "momentum | median", "star", False),
        ("switching(first=ipm, second=alie)", "median", "star", False),
    ],
)
def test_only_runs_with_a_weak_attack_are_outdated(attack, aggregator, graph, was_weak):
    settings = {"federation": {"topology": graph}, "nodes": {"honest": 9, "byzantine": 1}, "attack": {"name": attack}}
    config = parse_config(settings | {"aggregation": {"aggregator": aggregator}}, "file")
    assert bool({"attack inputs", "attackers follow"} & resolve_id_settings(config).keys()) == was_weak
