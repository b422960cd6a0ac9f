"""What a server accepts in a round, and how far senders can move BatchNorm's statistics."""

import re
from logging import INFO, WARNING
from math import inf, nan
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation import kappa_search, participation
from byzflow.aggregation.arrays.model_arrays import find_counters, find_unnamed_statistics
from byzflow.aggregation.arrays.state_dicts import Records, make_buffer_median
from byzflow.aggregation.declared_sizes import assess_protection, check_sizes
from byzflow.aggregation.participation import aggregate_round, compute_sample_f, resolve_aggregator
from byzflow.aggregation.receiver_log import ReceiverLog
from byzflow.aggregation.round import loss_calls
from byzflow.aggregation.round.receiver import Receiver
from byzflow.aggregation.round.running_statistics import RunningStatistics
from byzflow.aggregation.rules.rank_checks import check_fsdp_aggregator
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.aggregation.sender_history import COLUMNS, SenderHistory
from byzflow.aggregation.validation.server_loss import LossCheck
from byzflow.errors import ArgumentError, ExtraError, NonFiniteRows, NotEnoughSenders, RowsError, SpecError
from byzflow.operators import Exclusion
from byzflow.verdicts.hosts import RoundHost

UPDATE = {"weight": torch.ones(2), "running_var": torch.ones(1)}


@pytest.mark.parametrize(
    ("update", "reason"),
    [
        (UPDATE | {"weight": torch.ones(2, dtype=torch.bfloat16)}, ""),
        (UPDATE | {"weight": np.ones(2)}, ""),
        (UPDATE | {"weight": torch.ones(2, dtype=torch.complex64)}, "dtype is complex64"),
        (UPDATE | {"weight": torch.ones(2, dtype=torch.float8_e4m3fn)}, "dtype is float8"),
        (UPDATE | {"weight": np.array([1, None])}, "dtype is object"),
        (UPDATE | {"weight": torch.ones(2).to_sparse()}, "dense array"),
        (UPDATE | {"weight": torch.ones(2, device="meta")}, "dense array"),
        (UPDATE | {0: torch.ones(2)}, "0 must be the name"),
        (UPDATE | {"weight": torch.ones(2).long()}, "holds integers"),
        (UPDATE | {"weight": torch.ones(3)}, "shape (3,)"),
        (UPDATE | {"more": torch.ones(3)}, "unknown array 'more'"),
        ({"weight": torch.ones(2)}, "lacks the array 'running_var'"),
        (UPDATE | {"running_var": torch.tensor([nan])}, "'running_var' holds NaN"),
        ("weights", "it is a str"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_update_of_another_form_is_rejected_with_its_reason(update, reason):
    outcome = byzflow.RobustServer("median", 1).aggregate({0: update, 1: UPDATE, 2: UPDATE}, start=0)
    assert outcome.value["weight"].tolist() == [1, 1]
    assert list(outcome.rejected) == ([0] if reason else [])
    assert reason in outcome.rejected.get(0, "")


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize(
    "make_array",
    [
        lambda: torch.nested.nested_tensor([torch.ones(1).long(), torch.ones(2).long()]),
        lambda: torch.empty(2, dtype=torch.uint4),
        torch.nn.UninitializedParameter,
    ],
    ids=["nested", "4 bits", "lazy"],
)
def test_a_tensor_whose_numbers_cannot_be_read_is_rejected(make_array):
    update = UPDATE | {"counts": torch.ones(2, dtype=torch.uint8)}
    outcome = byzflow.RobustServer("median", 1).aggregate(
        {0: update | {"counts": make_array()}, 1: update, 2: update}, start=0
    )
    assert "dense array of real numbers" in outcome.rejected[0]


def test_the_first_form_needs_more_than_f_senders_and_then_stays():
    server = byzflow.RobustServer("median", 2)
    with pytest.raises(RowsError, match="more than f=2 senders"):
        server.aggregate({0: UPDATE, 1: UPDATE, 2: torch.ones(1), 3: None, 4: None}, start=0)
    assert server.aggregate({0: UPDATE, 1: UPDATE, 2: UPDATE, 3: torch.ones(1), 4: None}, start=0).rejected.keys() == {
        3
    }
    with pytest.raises(ArgumentError, match="another model"):
        server.aggregate(dict.fromkeys(range(5), torch.ones(1)), start=torch.ones(1))


def test_a_round_needs_weights():
    with pytest.raises(RowsError, match="no vector"):
        byzflow.RobustServer("median", 1).aggregate(dict.fromkeys(range(3), torch.ones(1).long()))


@pytest.mark.parametrize(
    ("rows", "reason"), [([{}, {}], "row 0 is empty"), ([UPDATE, None], "row 1 is not of the same")]
)
def test_a_row_of_arrays_is_a_mapping_or_list_with_some(rows, reason):
    with pytest.raises(RowsError, match=reason):
        byzflow.aggregate("mean", rows)


@pytest.mark.parametrize("count", [1, True, 2.0])
def test_at_least_two_updates_are_validated(count):
    byzflow.RobustServer(server_loss=len, max_validated=2)
    with pytest.raises(SpecError, match="max_validated must"):
        byzflow.RobustServer(server_loss=len, max_validated=count)


@pytest.mark.parametrize(("n", "f"), [(0, 0), (1, 1), (1, -1)])
def test_theory_needs_one_honest_row(n, f):
    assert byzflow.theory("mean", 1, 0).valid
    with pytest.raises(SpecError, match="0 <= f < n"):
        byzflow.theory("mean", n, f)


def test_theory_has_bounds_only_for_an_aggregator_with_enough_rows_and_an_honest_majority():
    assert not byzflow.theory("krum", 4, 2).valid
    assert [byzflow.theory("mean", n, 2).kappa_lower is None for n in (4, 5)] == [True, False]
    with pytest.raises(SpecError, match="attack"):
        byzflow.theory(byzflow.parse("alie", f=1), 5, 1)


@pytest.mark.parametrize("f", [-1, True, 1.0])
def test_f_is_a_count(f):
    with pytest.raises(SpecError, match="f must be an int"):
        resolve_aggregator("median", f)


def test_peers_cannot_use_a_rule_for_the_matrices_of_updates():
    assert resolve_aggregator("direction_filter | median", 1).needs_matrices
    with pytest.raises(SpecError, match="matrices of updates"):
        resolve_aggregator("direction_filter | median", 1, own=True)


def test_a_rule_without_f_needs_2f_plus_one_participants_too():
    assert participation.count_required_participants(byzflow.parse("mean"), 2) == 5
    sizes = [
        participation.find_min_sample_size(lambda f: byzflow.parse("median", f=0), 4, 2, 9, start=k) for k in (3, 4)
    ]
    assert sizes == [None, None]
    assert participation.find_min_sample_size(lambda f: byzflow.parse("median", f=0), 5, 2, 9) == 5


def test_a_peer_does_not_mix_without_its_own_model():
    with pytest.raises(NonFiniteRows):
        aggregate_round(byzflow.parse("median", f=1), torch.tensor([[nan], [1], [1], [1]]), neutral="own")


@pytest.mark.parametrize(
    "change",
    [{"sample": 0}, {"sample": 6}, {"byzantine": -1}, {"byzantine": 6}, {"draws": 0}],
)
def test_the_f_of_a_sample_needs_a_possible_draw(change):
    arguments = {"n": 5, "byzantine": 5, "sample": 5, "draws": 1}
    assert compute_sample_f(**arguments) == 5
    with pytest.raises(SpecError, match="f of a sample"):
        compute_sample_f(**arguments | change)


@pytest.mark.parametrize(
    ("spec", "sampled", "members", "f", "level"),
    [
        ("trimmed_mean", 10, 10, 2, INFO),
        ("trimmed_mean", 5, 10, 2, INFO),
        ("trimmed_mean", 4, 10, 1, WARNING),
        ("trimmed_mean", 3, 10, 1, WARNING),
        ("trimmed_mean", 2, 10, 1, INFO),
        ("bulyan", 11, 11, 3, INFO),
        ("bulyan", 11, 40, 3, WARNING),
        ("krum", 10, 100, 3, WARNING),
        ("bulyan", 15, 15, 3, INFO),
    ],
)
def test_without_f_a_fifth_is_tolerated_or_the_shortfall_is_warned_of(spec, sampled, members, f, level):
    rule = Tolerance(spec)
    assert rule.choose_f(sampled, members, 100) == f
    assert rule.describe_f(f, sampled, members, 100, "loss")[0] == level


@pytest.mark.parametrize(
    ("spec", "given", "f", "reason"),
    [
        ("centered_clipping(tau=1)", 1, 1, "cannot be combined"),
        ("ios", 1, 1, "cannot be combined"),
        ("median", 0, 0, "protects nothing"),
        ("median", 1, 0, ""),
        ("median", 0, 1, ""),
    ],
)
def test_declared_sizes_need_a_rule_with_f_and_without_a_centre(spec, given, f, reason):
    arguments = {0: 1}, byzflow.parse(spec, f=given), f
    if reason:
        with pytest.raises(SpecError, match=reason):
            check_sizes(*arguments)
    else:
        assert check_sizes(*arguments) is None


@pytest.mark.parametrize(
    ("largest", "may_ruin", "needs_trust"),
    [(11, False, False), (12, True, False), (39, True, False), (40, False, True)],
)
def test_f_sites_with_more_than_their_share_are_named(largest, may_ruin, needs_trust):
    text, is_warning = assess_protection(dict(enumerate([largest, largest, *[10] * 8])), 2, None)
    assert ("can ruin" in text, is_warning) == (may_ruin, needs_trust)


def test_only_a_rule_that_knows_trust_or_the_mean_takes_trusted_nodes():
    for spec in ("mean", "screened_mean(f=1)"):
        byzflow.RobustServer(spec, trusted_nodes=[1])
    with pytest.raises(SpecError, match="treats all nodes alike"):
        byzflow.RobustServer("median", 1, trusted_nodes=[1])


def test_fsdp_refuses_rules_for_single_parameters_and_undeclared_state():
    check_fsdp_aggregator(byzflow.parse("median", f=1))
    with pytest.raises(SpecError, match="single parameters"):
        check_fsdp_aggregator(byzflow.parse("layerwise(rule=median)", f=1))
    with pytest.raises(SpecError, match="remembers earlier steps in key"):
        check_fsdp_aggregator(byzflow.parse("median", f=1), ["key"])


@pytest.mark.parametrize("entry", [[0.0] * COLUMNS, torch.zeros(COLUMNS - 1), torch.zeros(1, COLUMNS)])
def test_a_history_of_another_form_is_refused(entry):
    assert SenderHistory.from_entries([torch.ones(COLUMNS), None]).excess.tolist() == [1, 0]
    with pytest.raises(ExtraError, match="got the entry"):
        SenderHistory.from_entries([entry])
    with pytest.raises(ExtraError, match="got the shape"):
        SenderHistory(np.ones((1, COLUMNS - 1)))


def test_the_search_for_kappa_refuses_too_few_rows_and_too_many_sets(monkeypatch):
    monkeypatch.setattr(kappa_search, "MAX_HONEST_SETS", 3)
    assert len(kappa_search.kappa_search("median", 3, 1, evaluations=1, restarts=1).honest) == 2
    with pytest.raises(SpecError, match="at most 3, got 4"):
        kappa_search.kappa_search("median", 4, 1)
    with pytest.raises(NotEnoughSenders):
        kappa_search.kappa_search("median", 4, 2)


def test_senders_cannot_fill_the_log(caplog):
    receiver = Receiver(byzflow.parse("mean"))
    for node in [0, *range(12)]:
        receiver.log.log_once("kind", WARNING, "line", node)
    assert len(caplog.records) == 10
    caplog.clear()
    log = ReceiverLog(RoundHost(exclusion_levels=(WARNING, 0)))
    for node in range(3):
        log.log_exclusions({}, {node: Exclusion("reason")})
        log.log_exclusions({node: Exclusion("reason")}, {})
    assert caplog.text.count("is excluded") == 2


@pytest.mark.parametrize(("infinite", "equal", "is_constant"), [(3, 3, True), (2, 2, False), (3, 2, False)])
def test_an_array_with_inf_is_a_constant_if_most_rows_agree_on_it(infinite, equal, is_constant):
    records = Records([{"mask": np.array([inf if row < infinite else 0, row >= equal])} for row in range(4)])
    records.find_constants()
    assert (not records.weight_names) == is_constant


@pytest.mark.parametrize(("variances", "is_found"), [([1, 1, -1], True), ([1, -1], False), ([1, 1, -1, nan], True)])
def test_unnamed_statistics_need_a_majority_of_positive_variances(variances, is_found):
    models = [dict(enumerate([np.ones((1, 1)), *np.full((4, 1), float(value))])) for value in variances]
    assert find_unnamed_statistics(*models) == [3, 4] * is_found


def make_statistics(changes, f=1, name="running_mean", sizes=(), may_be_outvoted=False):
    """Return the statistics of a round in which the senders change one number, which was 1."""
    view = Receiver(byzflow.parse("mean")).view()._replace(tolerates_minority=True, may_be_outvoted=may_be_outvoted)
    start = {name: np.ones(1)}
    updates = SimpleNamespace(start=start, origin=start, buffers=start, buffer_f=f, senders=range(len(changes)))
    updates.models = [{name: np.array([1.0 + change])} for change in changes]
    updates.sizes = updates.member_sizes = updates.examples = sizes
    return RunningStatistics(lambda: view, updates)


@pytest.mark.parametrize(
    ("changes", "sizes", "mean"),
    [
        ([0, 1, 2, 99], (), 1.5),
        ([99], (), 0),
        ([1, 1, 1, 1, 99], [1, 1, 1, 1, 2], 1),
        ([1, 1, 1, 1, 99], [1, 1, 1, 1, 4], 3.5),
        ([1] * 7 + [4, 99], [2] * 7 + [4, 4], (14 + 8 * 4) / 22),
        ([1] * 12 + [4, 5], [1] * 12 + [3, 3], (12 + 6 * 4) / 18),
    ],
)
def test_statistics_are_clipped_to_the_middle_and_only_a_third_of_the_data_gets_more_room(changes, sizes, mean):
    assert make_statistics(changes, sizes=sizes).average_changes()["running_mean"] == pytest.approx(mean)


@pytest.mark.parametrize(("loss", "change"), [(2.5, 1), (2.51, 0), (nan, 0)])
def test_a_sample_that_may_be_outvoted_keeps_statistics_that_raise_the_loss_by_over_a_quarter(loss, change):
    statistics = make_statistics([1, 1, 1], may_be_outvoted=True)
    statistics.validate_mean(lambda changes: loss if changes["running_mean"] else 2)
    assert statistics.average_changes()["running_mean"] == change


@pytest.mark.parametrize(
    ("name", "claim", "change"), [("running_mean", 9, 1), ("running_mean", -9, -1), ("running_var", -0.99, -0.9)]
)
def test_f_senders_alone_at_most_double_a_statistic_and_leave_a_tenth_of_a_variance(name, claim, change):
    statistics = make_statistics([claim] * 2, f=2, name=name)
    statistics.validate_mean(lambda changes: -abs(changes[name]))
    assert statistics.average_changes()[name] == pytest.approx(change)


@pytest.mark.parametrize(
    ("losses", "dtype"),
    [
        ([65, 67, 255], "bfloat16"),
        ([65, 67, 63], ""),
        ([65, 67, 69, 257], ""),
        ([513, 515, 2047], "float16"),
        ([513, 515, 517, 2049], ""),
    ],
)
def test_three_losses_with_the_digits_of_half_precision_are_warned_of(losses, dtype):
    check = LossCheck()
    for loss in losses:
        check.record_digits(loss / 64)
    assert check.describe_rounding().partition("digits of ")[2].partition(",")[0] == dtype


@pytest.mark.parametrize(
    ("reversed_loss", "second", "is_warned"),
    [(2000, 1001, False), (2000, 1001.1, True), (1050, 1000.5, False), (1050, 1000.6, True), (1000, 1000.009, False)],
)
def test_a_loss_jitters_beyond_a_thousandth_or_a_fiftieth_of_the_step(reversed_loss, second, is_warned):
    check = LossCheck()
    check._compare_repeated(1000, second, reversed_loss)
    assert bool(check._jitter_warning) == is_warned


@pytest.mark.parametrize(("spec", "can_limit"), [("loss_selection", False), ("vetted_mean", True)])
def test_a_slow_validation_is_reported_after_each_ten_seconds(spec, can_limit, monkeypatch, caplog):
    caplog.set_level(INFO, "byzflow")
    clock = iter([100, 110, 111, 121, 122])
    monkeypatch.setattr(loss_calls, "time", SimpleNamespace(perf_counter=clock.__next__))
    receiver = byzflow.RobustServer(spec, 1, server_loss=float)._receiver
    loss_calls.LossCalls(receiver.view(), float, None).compute_losses(range(4))
    assert re.findall(r"after (\d) calls of server_loss and (\d+)", caplog.text) == [("2", "11"), ("4", "22")]
    assert (caplog.text.count("To shorten it"), caplog.text.count("max_validated")) == (1, can_limit)


@pytest.mark.parametrize(("sizes", "mean"), [([3, 3], 1), ([3, 4], (12 + 7 * 4) / 19), ([2, 2, 2, 2], 1)])
def test_sites_of_over_twice_the_median_size_widen_the_range_if_they_hold_over_a_third(sizes, mean):
    statistics = make_statistics([1] * 12 + [4, 5, 5, 5][: len(sizes)], f=4, sizes=[1] * 12 + sizes)
    assert statistics.average_changes()["running_mean"] == pytest.approx(mean)


def test_the_median_of_buffers_tolerates_the_rules_f_if_the_rows_allow_it():
    assert [make_buffer_median(byzflow.parse("krum", f=2), n).f for n in (3, 9)] == [1, 2]


def test_the_norm_limit_of_ranks_is_three_times_the_smaller_of_two_peaks():
    history = SenderHistory.from_entries([None] * 3)
    history.mean_norms[:], history.peak_ratios[:], history.peak_norms[:] = [2, 2, 9], [2, 2, 9], [5, 5, 99]
    assert history.estimate_norm_limit(1) == 12
    history.peak_norms[:] = [3, 3, 99]
    assert history.estimate_norm_limit(1) == 9


@pytest.mark.parametrize(
    ("start", "change", "expected"),
    [
        ([1.0, 1], [-1, 9], [-1, 9]),
        ([1.0, 1], [-2, 9], [-1, 4.5]),
        ([1.0, 1], [-3, 9], [-3, 9]),
        ([1.0, -1], [-2, 9], [-2, 9]),
        ([], [], []),
    ],
)
def test_a_stretch_that_alone_makes_a_nonnegative_array_negative_is_undone(start, change, expected):
    step = SimpleNamespace(state={"latest_stretch": 2}, value={"a": np.array(change, float)})
    Receiver(byzflow.parse("adaptive_mean", f=1))._undo_overshoot(step, {"a": np.array(start)})
    assert step.value["a"].tolist() == expected


def test_only_a_signed_number_after_unnamed_statistics_is_their_counter():
    layer = [np.ones((2, 2)), *np.ones((4, 2))]
    assert find_counters(dict(enumerate([*layer, np.array(1), np.array(1)]))) == [5]
    assert find_counters(dict(enumerate([*layer, np.ones(1, int)]))) == []
    assert find_unnamed_statistics(dict(enumerate([*np.ones((2, 2)), np.array(1)]))) == [0, 1]
    assert find_unnamed_statistics(dict(enumerate([*np.ones((2, 2)), np.array(1, np.uint8)]))) == []


def test_kappa_is_the_error_over_the_variance_of_the_worst_honest_set():
    rows = torch.tensor([[1.0], [3], [11]])
    sets = torch.tensor([[0, 1], [0, 2], [1, 2]])
    assert kappa_search._find_worst_ratio(byzflow.parse("mean"), rows, sets) == (pytest.approx(9), 0)


def test_a_single_site_is_trusted_and_has_no_others():
    assert assess_protection({"a": 1}, 1, None) == ("site a has 100 % of the weight: you trust it", True)


@pytest.mark.parametrize(
    ("usual", "damaged", "is_clear"), [(10, 11, False), (10, 11.1, True), (0, 0.1, False), (0, nan, True)]
)
def test_a_damaged_model_clearly_raises_the_loss_by_over_a_tenth(usual, damaged, is_clear):
    assert LossCheck()._record_rise(usual, damaged) == is_clear


def test_the_search_for_kappa_keeps_the_first_of_equal_results():
    first, both = (kappa_search.kappa_search("mean", 3, 0, evaluations=0, restarts=count) for count in (1, 2))
    assert torch.equal(first.rows, both.rows)
