"""A plugin that was written for a server also runs in gossip."""

from dataclasses import dataclass

import pytest
import torch

import byzflow
from byzflow.federation import Checkpoint, Rounds
from byzflow.operators import Exclusion


@dataclass(frozen=True)
class DropLongest(byzflow.Mixing):
    name = "drop_longest"
    is_excluded = byzflow.sender_state()
    is_strong: bool = True

    def measure_rows(self, gram):
        return gram.squared_norms

    def weights(self, gram, state):
        state.is_excluded = self.measure_rows(gram) == self.measure_rows(gram).max()
        return (~state.is_excluded).double() / (gram.n - 1)

    def explain_exclusion(self, state):
        return Exclusion("it stands out", self.is_strong) if state.is_excluded else None


class DropFarthest(DropLongest):
    shift_invariant = True

    def measure_rows(self, gram):
        return gram.squared_distances.sum(1)


def train_with_gaussian_attacker(aggregator, graph="complete", count=3, **options):
    torch.manual_seed(0)
    nodes = [byzflow.LearnerNode(torch.nn.Linear(4, 4), (torch.eye(4), torch.arange(4))) for _ in range(3)]
    nodes.append(byzflow.AttackNode("gaussian(sigma=5)"))
    return byzflow.Federation(nodes, graph, aggregator, begin="copy", **options).train(count)


@pytest.mark.medium
@pytest.mark.parametrize("lockstep", [False, True])
def test_only_a_lasting_exclusion_makes_a_suspect_also_across_a_resume(lockstep, tmp_path):
    options = {"rounds": Rounds(lockstep=lockstep), "checkpoint": Checkpoint(tmp_path, resume=True)}
    assert not train_with_gaussian_attacker(DropLongest(), count=2, **options)[-1].suspects
    history = train_with_gaussian_attacker(DropLongest(), count=1, **options)
    assert history[-1].suspects == {3: "it stands out"}
    assert byzflow.make_verdict(history).suspects == ["node 3"]


def test_a_weak_exclusion_is_only_unusual():
    report = train_with_gaussian_attacker(DropLongest(is_strong=False))[-1]
    assert (list(report.suspects), list(report.unusual)) == ([], [3])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("aggregator", "graph", "count"),
    [
        (DropLongest(), "complete", 1),
        (DropLongest(), "star", 0),
        (DropFarthest(), "complete", 0),
        ("auto(f=1)", "complete", 0),
    ],
)
def test_a_plugin_for_updates_is_told_that_it_gets_models(aggregator, graph, count, caplog):
    train_with_gaussian_attacker(aggregator, graph)
    assert caplog.text.count("shift_invariant") == count
