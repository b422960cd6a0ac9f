"""Missing and rejected updates: the result stays bounded under f attackers, however many honest senders fail."""

import itertools

import numpy as np
import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.aggregation.participation import (
    LogBackoff,
    aggregate_round,
    cap_weights,
    compute_sample_f,
    find_common_rejection,
    find_min_sample_size,
    resolve_aggregator,
)
from byzflow.errors import NotEnoughSenders, RowsError, SpecError
from byzflow.registry.auto import ADVISED
from byzflow.rows import Shifted
from tests.tiers import weekly_case

F, N, D = 2, 11, 5
ROBUST_SPECS = (
    "arc | caf", "caf", "median", "trimmed_mean", "meamed", "phocas", "winsorized_mean", "krum", "multi_krum", "bulyan",
    "geometric_median", "medoid", "mda", "mva", "smea", "faba", "nnm | trimmed_mean", "arc | nnm | geometric_median",
    "bucketing(s=1) | median", "layerwise(rule=trimmed_mean(f=2))", "auto", ADVISED["server"],
)  # fmt: skip
ATTACKS = {
    "far": lambda honest: torch.full((F, D), -1e6, dtype=torch.float64),
    "huge, opposite": lambda honest: torch.tensor([[1e30], [-1e30]], dtype=torch.float64).expand(F, D),
    "just outside": lambda honest: (honest.min(0).values - 0.05).expand(F, D),
    "no change": lambda honest: torch.zeros(F, D, dtype=torch.float64),
}


def draw_honest_vectors(n: int) -> Tensor:
    return 1 + torch.randn(n, D, generator=torch.Generator().manual_seed(n), dtype=torch.float64) / 50


@pytest.mark.sweep(quick=1, ci=16)
@pytest.mark.parametrize("accident", ["silent", "NaN", weekly_case("one Inf")])
@pytest.mark.parametrize("aggregator", ROBUST_SPECS)
def test_the_result_stays_between_the_honest_vectors_and_no_change(aggregator: str, accident: str) -> None:
    operator = byzflow.parse(aggregator, f=F)
    for attack, broken in itertools.product(ATTACKS, range(N - F + 1)):
        honest = draw_honest_vectors(N - F)
        malicious = ATTACKS[attack](honest)
        usable = honest[broken:]
        if accident == "silent":
            rows, missing = torch.cat([malicious, usable]), broken
        else:
            corrupt_rows = honest[:broken].clone()
            corrupt_rows[:, 1 if accident == "one Inf" else slice(None)] = (
                torch.inf if accident == "one Inf" else torch.nan
            )
            rows, missing = torch.cat([malicious, corrupt_rows, usable]), 0
        result = aggregate_round(operator, rows, missing)
        case = f"{aggregator}, {attack}, {broken} {accident}: {result.value}"
        assert result.value.min() > -0.5, case  # some aggregators leave the hull a little, by their own bound
        assert result.value.max() < 1.5, case
        assert (result.votes > 0) == (len(usable) + F < operator.min_senders), case
        assert len(result.rejected) == (0 if accident == "silent" else broken), case
        assert result.weights is not None, case
        assert result.weights.shape == (len(rows),), case


def test_a_row_that_is_not_finite_does_not_make_room_for_two_malicious_ones() -> None:
    rows = torch.cat([draw_honest_vectors(8), torch.full((2, D), -1e6, dtype=torch.float64)])
    rows[0, 0] = torch.nan
    assert abs(byzflow.aggregate("trimmed_mean", rows, f=2) - 1).max() < 0.1


def test_three_participants_of_which_one_never_answers_still_train() -> None:
    result = aggregate_round(resolve_aggregator("arc | caf", 1), draw_honest_vectors(2), missing=1)
    assert result.value.min() > 0
    assert result.votes == 1


def test_a_node_of_a_graph_votes_by_its_own_vector() -> None:
    own, malicious = torch.ones(D), torch.full((D,), 1e6)
    result = aggregate_round(byzflow.parse("median", f=1), [own, malicious], missing=3, neutral="own")
    assert torch.equal(result.value, own)
    assert result.votes == 1
    assert result.weights is not None
    torch.testing.assert_close(result.weights.sum(), torch.tensor(1.0, dtype=torch.float64))


def test_votes_beside_updates_that_are_differences_of_models() -> None:
    sent = torch.full((D,), 7.0)
    result = aggregate_round(byzflow.parse("trimmed_mean", f=1), Shifted([sent + 1, sent - 1e6], sent), missing=2)
    assert torch.equal(result.value, torch.zeros(D))


def test_a_round_without_a_usable_vector_is_an_error_and_so_is_an_f_that_was_never_valid() -> None:
    with pytest.raises(RowsError, match="no vector of this round"):
        aggregate_round(byzflow.parse("median", f=1), torch.full((3, D), torch.nan))
    with pytest.raises(NotEnoughSenders):
        aggregate_round(byzflow.parse("krum", f=2), torch.ones(3, D), missing=1)
    with pytest.raises(NotEnoughSenders):  # nothing is known that changes nothing
        aggregate_round(byzflow.parse("median", f=2), torch.ones(3, D), missing=7, neutral="none")


def test_per_row_state_follows_its_rows() -> None:
    operator = byzflow.parse("foolsgold")
    rows = draw_honest_vectors(4)
    state = aggregate_round(operator, rows, missing=2).state
    later = 2 * rows
    later[1] = torch.nan
    history = aggregate_round(operator, later, missing=2, extras=state).state["history"]
    torch.testing.assert_close(torch.stack(list(history)), rows + later.nan_to_num(0))


def test_settings_that_protect_nobody() -> None:
    assert resolve_aggregator(byzflow.parse("median"), 2).min_senders == 5
    for aggregator, f, message in [
        ("mean", 3, "so f=3 has no effect"),
        ("trimmed_mean(f=1)", 2, "has f=1.*f=2"),
        ("cs_plus", 1, "own vector"),
        ("monna", 1, "own vector"),
    ]:
        with pytest.raises(SpecError, match=message):
            resolve_aggregator(aggregator, f)
    assert resolve_aggregator("monna", 1, own=True)(torch.ones(3, D)).equal(torch.ones(D))


@pytest.mark.parametrize(
    ("n", "byzantine", "sample", "f"),
    [
        (100, 10, 6, 5), (100, 10, 10, 7), (100, 10, 15, 8), (100, 10, 20, 9), (100, 10, 30, 10), (100, 20, 20, 13),
        (100, 20, 30, 16), (1000, 100, 15, 10), (1000, 100, 20, 12), (1000, 100, 30, 14), (1000, 200, 30, 19),
        (10000, 1000, 30, 16),
    ],
)  # fmt: skip
def test_the_f_of_a_sample(n: int, byzantine: int, sample: int, f: int) -> None:
    """The published values for nodes that pull from random others, over 500 rounds."""
    assert compute_sample_f(n - 1, byzantine, sample, draws=500 * (n - byzantine)) == f


def test_the_f_of_a_sample_at_its_limits() -> None:
    assert compute_sample_f(10, 2, 10, draws=100) == 2  # everybody takes part
    assert compute_sample_f(10, 0, 5, draws=100) == 0
    assert find_min_sample_size(lambda f: resolve_aggregator("arc | caf", f), 50, 10, draws=100) == 17
    assert find_min_sample_size(lambda f: resolve_aggregator("arc | caf", f), 10, 5, draws=100) is None
    with pytest.raises(SpecError, match="1 <= sample <= n"):
        compute_sample_f(10, 2, 11, draws=1)


def test_claimed_weights_are_capped_and_never_fail_a_round() -> None:
    for claims in ([1, 1, 1, 1e9, 5], [1, 1, 1e-300, 1, 1e300], [0, 0, 0, 0, 7], [0, 0, 0, 0, 0]):
        weights = cap_weights(claims, 2)
        assert 2 * np.sort(weights)[-2:].sum() < weights.sum()
        rows = torch.cat([draw_honest_vectors(3), torch.full((2, D), -1e6, dtype=torch.float64)])
        for aggregator in ("geometric_median", "median", "arc | caf"):
            value = aggregate_round(byzflow.parse(aggregator, f=2), rows, extras={"sample_weights": claims}).value
            assert value.min() > -2, (aggregator, claims)
    np.testing.assert_array_equal(cap_weights([3, 1, 2, 2, 3], 1), [3, 1, 2, 2, 3])


def test_caf_with_equal_weights_is_caf_without() -> None:
    rows = torch.cat([draw_honest_vectors(7), torch.full((2, D), 3.0, dtype=torch.float64)])
    caf = byzflow.parse("caf", f=2)
    torch.testing.assert_close(caf(rows, sample_weights=torch.full((9,), 7.0)), caf(rows))


def test_the_order_of_the_rows_does_not_decide_a_tie_of_caf() -> None:
    rows = torch.tensor([0.1] * 3 + [0.0] * 9, dtype=torch.float64)[:, None]
    orders = (torch.randperm(12, generator=torch.Generator().manual_seed(seed)) for seed in range(50))
    assert {round(float(byzflow.aggregate("caf", rows[order], f=2)), 9) for order in orders} == {0.025}


def test_a_rejection_common_to_all_is_found() -> None:
    assert (
        find_common_rejection(["array 'w' is float64 of 3", "array 'w' is float64 of 4"]) == "array 'w' is float64 of 4"
    )
    assert find_common_rejection(["no reply", "other keys"]) == find_common_rejection([]) == ""


def test_a_lasting_condition_is_logged_at_growing_intervals() -> None:
    backoff = LogBackoff()
    assert [i for i in range(1, 20) if backoff.should_log("node 3")] == [1, 2, 4, 8, 16]
