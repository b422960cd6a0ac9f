"""In gossip, "auto" damps a neighbour that keeps pushing the model one way."""

from copy import deepcopy

import pytest
import torch

import byzflow
from byzflow.federation import Checkpoint, Reports, Rounds
from byzflow.ledger import check
from byzflow.registry.auto import ADVISED

pytestmark = pytest.mark.medium

D = 600
PUSHER = 6


class NoisyStepNode:
    """Takes noisy steps towards zero. The pusher's steps have their norm, but one direction."""

    def __init__(self, index, pushes):
        self.index = index
        self.pushes = pushes
        self.model = torch.zeros(D)
        self.steps = 0

    def get_parameters(self):
        return self.model

    def adopt(self, model):
        self.model = model

    def half_step(self):
        self.steps += 1
        seed = 0 if self.steps in self.pushes else 1000 * self.index + self.steps
        return 0.99 * self.model + torch.randn(D, generator=torch.Generator().manual_seed(seed))

    def state(self):
        return {"model": self.model, "steps": self.steps}

    def load_state(self, state):
        vars(self).update(state)


def train_noisy_nodes(rule="auto", graph="complete", count=16, pushes=range(100), **options):
    nodes = [NoisyStepNode(k, pushes if k == PUSHER else ()) for k in range(7)]
    options.setdefault("rounds", Rounds(lockstep=True))
    history = byzflow.Federation(nodes, graph, rule, f=1, **options).train(count)
    return history, nodes[0].model


def measure_drift(model):
    return model @ torch.randn(D, generator=torch.Generator().manual_seed(0)) / D


@pytest.mark.parametrize("first", [0, 30])
def test_a_steady_push_is_damped_and_unusual_but_never_suspect(first):
    options = {"count": first + 20, "pushes": range(first, 100)}
    history, model = train_noisy_nodes(**options)
    assert measure_drift(model) < 0.5 * measure_drift(train_noisy_nodes("screened_gossip", **options)[1])
    assert list(history[-1].unusual) == [PUSHER]
    assert not any(report.suspects for report in history)
    assert "earlier steps" in str(byzflow.make_verdict(history))


@pytest.mark.parametrize("options", [{"pushes": ()}, {"pushes": (1, 2)}, {"graph": "ring"}])
def test_noise_a_single_repetition_and_rings_are_not_damped(options):
    torch.testing.assert_close(train_noisy_nodes(**options)[1], train_noisy_nodes("screened_gossip", **options)[1])


@pytest.mark.parametrize(("graph", "churn"), [("complete", 0.2), ("random_regular_each:4", 0)])
def test_a_stack_damps_as_single_nodes_do(graph, churn, monkeypatch):
    history, model = train_noisy_nodes(graph=graph, rounds=Rounds(churn=churn))
    monkeypatch.setattr("byzflow.engine.screening._sample_models", None)
    stacked_history, stacked_model = train_noisy_nodes(graph=graph, rounds=Rounds(churn=churn, lockstep=True))
    torch.testing.assert_close(stacked_model, model, atol=1e-3, rtol=0)
    assert [report.unusual for report in stacked_history] == [report.unusual for report in history]


def test_a_resumed_run_keeps_its_drift(tmp_path):
    train_noisy_nodes(count=8, checkpoint=Checkpoint(tmp_path))
    _, resumed = train_noisy_nodes(count=8, checkpoint=Checkpoint(tmp_path, resume=True))
    assert torch.equal(resumed, train_noisy_nodes()[1])


def test_a_ledger_repeats_the_damping(tmp_path):
    history, _ = train_noisy_nodes(count=5, rounds=Rounds(), reports=Reports(ledger=tmp_path))
    assert history[-1].moved[0][PUSHER] < 0.02
    assert [bool(check(file, tmp_path / "inputs")) for file in tmp_path.glob("*.jsonl")] == [False] * 7


@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e38])
def test_a_hostile_model_does_not_reach_the_drift(value):
    operator = byzflow.parse(ADVISED["gossip"], f=1)
    start = torch.zeros(D)
    state = {}
    for steps in torch.randn(3, 6, D, generator=torch.Generator().manual_seed(0)):
        steps[3] = value
        result = operator.explain(start + steps, round_start=start, **state)
        start = result.value
        state = result.state
    assert state["drift_origin"].abs().max() < 5


def test_peers_that_train_different_layers_mix_alike_in_a_stack():
    def train(lockstep):
        torch.manual_seed(0)
        first = torch.nn.Sequential(torch.nn.Linear(8, 30), torch.nn.ReLU(), torch.nn.Linear(30, 3))
        nodes = []
        for peer in range(14):
            model = deepcopy(first)
            model[0].requires_grad_(peer < 2)
            nodes.append(byzflow.LearnerNode(model, (torch.randn(20, 8), torch.randint(3, (20,))), seed=peer))
        byzflow.Federation(nodes, "k_regular:4", "auto", f=1, rounds=Rounds(lockstep=lockstep)).train(8)
        return torch.stack([node.get_parameters() for node in nodes])

    torch.testing.assert_close(train(True), train(False), atol=1e-3, rtol=0)
