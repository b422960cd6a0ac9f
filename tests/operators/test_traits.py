"""A plugin reaches a server through `declare_traits` and `report_state`, as the rules of "auto" do."""

import json
from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch

import byzflow
from byzflow.operators import StateReport, Traits
from byzflow.parameters import faults, param

UPDATES = {node: torch.tensor([1.0, node]) for node in range(7)}


@dataclass(frozen=True)
class Reporting(byzflow.Mixing):
    """Doubles the mean, and stores what it has received. Its state has other names than that of "auto"."""

    name: ClassVar[str] = "reporting"
    rise = byzflow.sender_state()
    received = byzflow.shared_state()
    f: int = faults()
    speaks: bool = param("whether it declares and reports anything", True)

    def weights(self, gram, state, *, model_norm=0.0, statistics_norms=None, max_faulty=0, list_absent_effects=tuple):
        state.rise += 1
        state.received = torch.tensor([model_norm, max_faulty, sum(list_absent_effects())])
        return 2 * gram.mean_of(range(gram.n))

    def declare_traits(self):
        return Traits(raises_f=self.speaks, judges_samples=self.speaks)

    def report_state(self, state):
        if not self.speaks:
            return StateReport()
        return StateReport(raised_f=2, stretch=2.0, is_outvoted=True, result_loss=0.5, effects=state.get("rise", {}))


@pytest.mark.parametrize(("speaks", "received"), [(True, [5, 3, 2]), (False, [0, 0, 0])])
def test_a_server_passes_what_the_traits_request(speaks, received):
    server = byzflow.RobustServer(Reporting(1, speaks))
    start = torch.tensor([3.0, 4.0])
    server.aggregate(UPDATES, start=start)
    server.aggregate({node: UPDATES[node] for node in range(5)}, start=start)
    assert server._receiver.state["received"].tolist() == received


@pytest.mark.parametrize("speaks", [True, False])
def test_the_audit_has_what_the_aggregator_reports(speaks, tmp_path):
    server = byzflow.RobustServer(Reporting(1, speaks), audit_file=tmp_path / "audit.jsonl")
    server.aggregate(UPDATES, start=0)
    server.aggregate({node: UPDATES[node] for node in range(5)}, start=0)
    basis = json.loads((tmp_path / "audit.jsonl").read_text().splitlines()[-1])["basis"]
    reported = [basis["f"], basis.get("is_outvoted"), basis.get("next_loss")]
    assert reported == ([2, True, 0.5] if speaks else [1, None, None])


@pytest.mark.parametrize(("speaks", "variance"), [(True, 0.25), (False, -0.5)])
def test_a_reported_stretch_makes_no_array_negative(speaks, variance):
    models = {node: {"variance": torch.tensor([0.25]), "bias": torch.tensor([float(node)])} for node in range(3)}
    start = {"variance": torch.ones(1), "bias": -torch.ones(1)}
    outcome = byzflow.RobustServer(Reporting(1, speaks)).aggregate(models, start=start)
    assert outcome.value["variance"].item() == pytest.approx(variance)
