"""How one node aggregates: rejected and missing nodes are named, and cost nobody else anything."""

import pytest
import torch

from byzflow.aggregation.monitor.suspects import ALL_SENDERS
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.aggregation.state import ByNode
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.peers.network.messages import Heard


def make_node_aggregator(aggregator: str, f: int | None = None, own: bool = False) -> NodeAggregator:
    operator = resolve_aggregator(aggregator, f, own=own)
    return NodeAggregator(operator, f or operator.declared, "own" if own else "zero")


def make_received_vectors(*rows: list[float] | object, missing: tuple[int, ...] = ()) -> Heard:
    values = {i: torch.tensor(row) if isinstance(row, list) else row for i, row in enumerate(rows)}
    return Heard(values, missing)


def test_invalid_vectors_are_rejected_with_their_sender() -> None:
    rows = make_received_vectors(
        [1.0, 1.0], [2.0, 2.0], [3.0, 3.0], [9.0], "words", [float("nan"), 0.0], torch.ones(2, dtype=torch.int64)
    )
    outcome = make_node_aggregator("trimmed_mean", 1).aggregate(rows)
    assert outcome.value.tolist() == [2.0, 2.0]
    assert outcome.rejected == {
        3: "1 numbers, not 2 numbers",
        4: "no vector of floating numbers",
        5: "NaN or Inf",
        6: "no vector of floating numbers",
    }
    assert outcome.operator == "trimmed_mean(f=1)"
    assert outcome.weights[5] == 0


def test_the_own_row_comes_first_and_sets_the_length() -> None:
    outcome = make_node_aggregator("mean", own=True).aggregate(
        make_received_vectors([3.0, 3.0], [1.0], [2.0]), own=("me", torch.tensor([1.0, 1.0]))
    )
    assert outcome.value.tolist() == [2.0, 2.0]
    assert set(outcome.rejected) == {1, 2}


def test_missing_nodes_vote_for_no_change_and_f_stays() -> None:
    rows = make_received_vectors([1.0], [2.0], [3.0], missing=(3, 4))
    outcome = make_node_aggregator("krum", 1).aggregate(rows)
    assert (outcome.operator, outcome.votes, outcome.missing) == ("krum(f=1)", 2, (3, 4))
    outcome = make_node_aggregator("trimmed_mean", 1).aggregate(rows)
    assert (outcome.operator, outcome.votes, outcome.value.item()) == ("trimmed_mean(f=1)", 0, 2.0)


def test_too_few_rows_are_no_step_and_no_error() -> None:
    outcome = make_node_aggregator("krum", 1).aggregate(make_received_vectors([1.0], [2.0]))
    assert outcome.value is None
    assert "needs at least" in outcome.problem
    assert "no vector of this round" in make_node_aggregator("mean").aggregate(make_received_vectors()).problem


def test_another_float_dtype_is_converted_and_not_rejected() -> None:
    rows = Heard({0: torch.ones(2), 1: torch.ones(2).double(), 2: torch.ones(2).half(), 3: torch.ones(2)})
    outcome = make_node_aggregator("median", 1).aggregate(rows)
    assert outcome.value.dtype == torch.float32
    assert not outcome.rejected


def test_f_nodes_alone_cannot_set_the_vector_length() -> None:
    outcome = make_node_aggregator("median", 2).aggregate(
        make_received_vectors([9.0], [9.0], [1.0, 2.0], missing=(3, 4, 5))
    )
    assert outcome.value is None
    assert "f=2 nodes sent" in outcome.rejected[0]


def test_mixing_weights_go_to_rules_that_take_them_and_missing_ones_to_the_own_row() -> None:
    weights = {"me": 0.25, 0: 0.25, 1: 0.5}
    own_row = ("me", torch.tensor([0.0]))
    assert make_node_aggregator("gossip", own=True).aggregate(
        make_received_vectors([1.0], [2.0]), own_row, weights
    ).value.item() == pytest.approx(1.25)
    assert make_node_aggregator("gossip", own=True).aggregate(
        make_received_vectors([1.0], missing=(1,)), own_row, weights
    ).value.item() == pytest.approx(0.25)
    assert make_node_aggregator("mean", own=True).aggregate(
        make_received_vectors([1.0], [2.0]), own_row, weights
    ).value.item() == pytest.approx(1.0)


def test_a_rule_with_a_memory_keeps_it_by_node() -> None:
    aggregator = make_node_aggregator("centered_clipping(f=0, tau=1.0, iterations=1)")
    first = aggregator.aggregate(make_received_vectors([4.0], [4.0])).value.item()
    second = aggregator.aggregate(make_received_vectors([4.0], [4.0])).value.item()
    assert 0 < first < second <= 4


def test_colluders_cannot_change_the_vector_length_after_the_first_result() -> None:
    aggregator = make_node_aggregator("median")
    aggregator.aggregate(make_received_vectors([1.0, 2.0], [1.0, 2.0], [1.0, 2.0]))
    outcome = aggregator.aggregate(make_received_vectors([1.0, 2.0], [9.0], [9.0]))
    assert outcome.value.tolist() == [1.0, 2.0]
    assert set(outcome.rejected) == {1, 2}


def test_f_stays_when_the_own_row_replaces_silent_nodes() -> None:
    """Two liars, and an honest neighbour that is late: with a smaller f they would have the result."""
    own_row, attackers = ("me", torch.tensor([1.0])), {8: torch.tensor([1e6]), 9: torch.tensor([1e6])}
    for late in ((1,), (1, 2)):
        arrived = {} if 2 in late else {2: torch.tensor([2.0])}
        for spec in ("trimmed_mean", "median", "nnm | trimmed_mean", "geometric_median", "monna"):
            outcome = make_node_aggregator(spec, 2, own=True).aggregate(Heard(arrived | attackers, late), own_row)
            assert outcome.value.item() < 3, spec
            assert "f=1" not in outcome.operator
            assert outcome.missing == late
    enough = make_node_aggregator("trimmed_mean", 1, own=True).aggregate(
        Heard({1: torch.tensor([2.0]), 2: torch.tensor([4.0])}, (3,)), own_row
    )
    assert enough.value.item() == 2.0
    assert enough.weights == pytest.approx({"me": 1 / 3, 1: 1 / 3, 2: 1 / 3}, abs=1)


def test_a_rule_with_mixing_weights_gives_the_silent_ones_weight_to_the_own_row() -> None:
    weights = {"me": 0.2, **dict.fromkeys(range(4), 0.2)}
    own_row = ("me", torch.tensor([0.0]))
    for spec in ("cs_plus", "gts", "clipped_gossip"):
        silent = make_node_aggregator(spec, 2, own=True).aggregate(
            make_received_vectors([1.0], [1e6], missing=(2, 3)), own_row, weights
        )
        alike = make_node_aggregator(spec, 2, own=True).aggregate(
            make_received_vectors([1.0], [1e6], [0.0], [0.0]), own_row, weights
        )
        assert silent.value.item() == pytest.approx(alike.value.item())
        assert sum(silent.weights.values()) == pytest.approx(1)


def test_a_non_finite_own_row_does_not_count_towards_f() -> None:
    own_row = ("me", torch.tensor([float("nan")]))
    outcome = make_node_aggregator("trimmed_mean", 1, own=True).aggregate(
        make_received_vectors([1.0], [2.0], [1e6]), own_row
    )
    assert outcome.value.item() == 2.0
    assert outcome.rejected == {"me": "NaN or Inf"}
    outcome = make_node_aggregator("trimmed_mean", 1, own=True).aggregate(
        make_received_vectors([1.0], [1e6], missing=(2,)), own_row
    )
    assert outcome.value is None
    assert "3 senders, got 2" in outcome.problem
    assert (
        "own vector"
        in make_node_aggregator("cs_plus", 1, own=True)
        .aggregate(make_received_vectors([1.0], [2.0], [3.0]), own_row)
        .problem
    )


@pytest.mark.parametrize("odd", [torch.zeros(1).to_sparse(), torch.ones(1, device="meta")])
def test_a_vector_with_another_layout_rejects_only_its_sender(odd: torch.Tensor) -> None:
    for own in (None, ("me", torch.tensor([2.0]))):
        outcome = make_node_aggregator("trimmed_mean", 1, own=True).aggregate(
            make_received_vectors([1.0], [2.0], [3.0], odd), own
        )
        assert outcome.value.item() == 2.0
        assert set(outcome.rejected) == {3}


@pytest.mark.medium
def test_a_memory_forgets_nodes_that_left_long_ago() -> None:
    """Its size stays bounded when each round has new nodes."""
    aggregator = make_node_aggregator("momentum | mean")
    for round in range(50):
        nodes = range(10 * round, 10 * round + 10)
        aggregator.members = nodes
        aggregator.aggregate(Heard({node: torch.ones(3) for node in nodes}))
    momenta, evidence = (value for value in aggregator.state.values() if isinstance(value, ByNode))
    assert evidence.keys() >= {*momenta, ALL_SENDERS}
    assert set(momenta) == set(range(480, 500))  # those that are there, and as many that were there last


def test_layerwise_without_layers_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(3):
        make_node_aggregator("arc | layerwise(rule=caf)", 7).aggregate(make_received_vectors(*torch.eye(15)))
    assert caplog.text.count("sees one layer") == 1
