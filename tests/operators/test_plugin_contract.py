"""Each declaration of the plugin reference works, and a stateful plugin is served by every host."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import ContractError
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.operators import Exclusion
from byzflow.parameters import faults
from byzflow.passes import ClippedSum
from byzflow.testing import check_operator
from byzflow_flower import Robust
from tests.federation.stub_nodes import FixedGradientNode
from tests.flower import federation

REFERENCE = (Path(__file__).parents[2] / "docs" / "api_extend.md").read_text(encoding="utf-8")
EXTRAS_TABLE = REFERENCE.split("## Extra arguments")[1].split("\n#")[0]
DECLARATIONS = re.findall(r"^\| `(\w+ = .*?)` \|", EXTRAS_TABLE, re.MULTILINE)
UPDATES = torch.tensor([[torch.nan, 0], [1, 2], [3, 4], [5, 6]])
ARGUMENTS = {  # the name, the value that is passed, and what arrives after update 0 is rejected
    "vectors": ("center", torch.tensor([7.0, 8]), torch.tensor([7.0, 8])),
    "memories": ("momentum", list(torch.arange(8.0).view(4, 2)), torch.arange(2.0, 8).view(3, 2)),
    "per_row": ("trust", [1, 2, 3, 4], torch.tensor([2.0, 3, 4]).double()),
    "row_numbers": ("excluded", [2, 3], [1, 2]),
    "needs_server_update": ("server", torch.tensor([7.0, 8]), torch.tensor([7.0, 8])),
    "needs_server_loss": ("server_loss", torch.sum, torch.sum),
}
PLUGIN_TEMPLATE = """
class Declaring(byzflow.Mixing):
    name = "declaring"
    {declaration}
    def weights(self, gram, *, {name}=None):
        received.append({name})
        return gram.mean_of(range(gram.n))
"""


def test_the_reference_has_these_declarations():
    assert [declaration.split()[0] for declaration in DECLARATIONS] == list(ARGUMENTS)


@pytest.mark.parametrize("declaration", DECLARATIONS)
def test_a_declared_argument_arrives(declaration):
    name, passed, expected = ARGUMENTS[declaration.split()[0]]
    namespace = {"byzflow": byzflow, "received": []}
    exec(PLUGIN_TEMPLATE.format(declaration=declaration, name=name), namespace)
    namespace["Declaring"]()(UPDATES, **{name: passed})
    (received,) = namespace["received"]
    if isinstance(expected, torch.Tensor):
        torch.testing.assert_close(torch.stack(list(received)), expected)
    else:
        assert (received if callable(received) else list(received)) == expected


@dataclass(frozen=True)
class LargeNormFilter(byzflow.Mixing):
    """Exclude a sender after three updates whose norm was over twice the median."""

    name: ClassVar[str] = "strikes"
    strikes = byzflow.sender_state()
    rounds = byzflow.shared_state(0)
    f: int = faults()

    def weights(self, gram, state):
        state.rounds += 1
        state.strikes += gram.squared_norms > 4 * gram.squared_norms.median()
        return (state.strikes < 3).double() / (state.strikes < 3).sum()

    def explain_exclusion(self, state):
        return Exclusion(f"it has {state.strikes:.0f} strikes") if state.strikes >= 3 else None


@dataclass(frozen=True)
class LargeArrayNormFilter(byzflow.ScreenedMixing):
    """The same, from the norms of the arrays."""

    name: ClassVar[str] = "array_strikes"
    strikes = byzflow.sender_state()
    explain_exclusion = LargeNormFilter.explain_exclusion
    f: int = faults()

    def weights(self, arrays, state):
        state.strikes += arrays.norms.row_squares > 4 * np.median(arrays.norms.row_squares)
        return ClippedSum(1, np.inf, (state.strikes < 3) / np.sum(state.strikes < 3))


parametrize_stateful_plugins = pytest.mark.parametrize(
    "operator", [LargeNormFilter(f=1), LargeArrayNormFilter(f=1)], ids=str
)


@pytest.mark.medium
@parametrize_stateful_plugins
def test_it_passes_the_contract(operator):
    check_operator(operator)


@parametrize_stateful_plugins
def test_its_state_follows_a_sender_through_rejections_and_absences(operator):
    server = byzflow.RobustServer(operator)
    updates = dict.fromkeys("abde", torch.ones(2)) | {"c": torch.full((2,), 9.0)}
    server.aggregate(updates, start=0)
    server.aggregate(updates | {"a": torch.full((2,), torch.nan)}, start=0)
    assert not server.aggregate(updates | {"c": None}, start=0).excluded
    outcome = server.aggregate(updates | {"a": None}, start=0)
    assert outcome.excluded == {"c": "it has 3 strikes"}
    assert outcome.value.tolist() == [1, 1]


@pytest.mark.medium
@parametrize_stateful_plugins
def test_flower_logs_audits_and_resumes_its_exclusions(operator, tmp_path, caplog):
    def reply_with_large_update(message, arrays, metrics):
        return federation.make_reply(message, {name: array + 50 for name, array in arrays.items()}, metrics)

    caplog.set_level("INFO", "flwr")
    for rounds in (2, 8):
        files = {"checkpoint": tmp_path / "saved", "audit_file": tmp_path / "audit.jsonl"}
        strategy = Robust(FedAvg(fraction_evaluate=0.0), operator, **files)
        federation.run_strategy(
            strategy, federation.make_grid(5, {1: federation.make_client(reply_with_large_update)}), rounds
        )
    assert caplog.text.count("node 101 is excluded: it has 3 strikes") == 1
    assert json.loads(files["audit_file"].read_text().splitlines()[-1])["exclusions"] == {"101": "it has 8 strikes"}
    assert byzflow.make_verdict(strategy).suspects == ["node 101"]


@pytest.mark.medium
@parametrize_stateful_plugins
def test_a_federation_reports_and_resumes_its_exclusions(operator, tmp_path):
    for resume, rounds in ((False, 2), (True, 6)):
        nodes = [FixedGradientNode([9.0 if node == 3 else 1.0] * 2) for node in range(5)]
        run = byzflow.Federation(nodes, "star", operator, checkpoint=Checkpoint(tmp_path, resume=resume))
        history = run.train(rounds)
    assert [list(report.excluded) for report in history[1:3]] == [[], [3]]
    assert byzflow.make_verdict(history).suspects == ["node 3"]


def test_a_state_that_cannot_arrive_is_refused():
    class PluginWithoutStateArgument(byzflow.Mixing):
        name = "deaf"
        strikes = byzflow.sender_state()

        def weights(self, gram):
            return gram.mean_of(range(gram.n))

    with pytest.raises((ContractError, AssertionError), match="strikes, which never arrives"):
        check_operator(PluginWithoutStateArgument())


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda state: setattr(state, "strike", 1), "declare it with sender_state"),
        (lambda state: setattr(state, "strikes", torch.ones(3, 2)), "vector=True"),
        (lambda state: setattr(state, "strikes", 1.0), "must have the shape"),
        (lambda state: setattr(state, "rounds", {}), "a number or an array"),
    ],
)
def test_a_wrong_state_is_refused(change, words):
    class PluginWithInvalidState(LargeNormFilter):
        def weights(self, gram, state):
            change(state)
            return gram.mean_of(range(gram.n))

    with pytest.raises(ContractError, match=words):
        PluginWithInvalidState(f=1).explain(torch.ones(3, 2))


class OpposedSenderFilter(byzflow.Mixing):
    """Ignore the senders that oppose the last but one, so that the default state is an exclusion."""

    name = "trust"
    permutation_equivariant = False
    trust = byzflow.sender_state()

    def weights(self, gram, state):
        state.trust = gram.products[-2] > 0
        return state.trust.double() / state.trust.sum()

    def explain_exclusion(self, state):
        return None if state.trust else "it has no trust"


def test_the_default_state_can_be_an_exclusion_and_the_verdict_gives_its_reason():
    server = byzflow.RobustServer(OpposedSenderFilter())
    for _ in range(6):
        updates = {sender: torch.arange(50.0) + sender for sender in range(5)}
        outcome = server.aggregate(updates | {0: -updates[0]}, start=0)
    assert outcome.excluded == outcome.suspects == {0: "it has no trust"}


@pytest.mark.parametrize(
    ("explain", "error"),
    [
        (lambda self, state: state.strike if state.strikes > 2 else None, AttributeError),
        (lambda self, state: state.strikes > 2, ContractError),
        (lambda self, state: "always", AssertionError),
    ],
)
def test_the_contract_finds_a_wrong_explanation(explain, error):
    with pytest.raises(error, match="strike"):
        check_operator(type("Wrong", (LargeNormFilter,), {"explain_exclusion": explain, "__doc__": "Wrong."})(f=1))
