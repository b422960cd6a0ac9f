"""With "auto", no healthy rank is lost to its data or to float16, and a faulty device is named."""

import numpy as np
import pytest
import torch

from byzflow.errors import SpecError
from byzflow_lightning import RobustDDP, RobustDDPStrategy, RobustReducer
from byzflow_lightning.reducer.faults.exclusions import ClippingLog
from tests.lightning.devices_and_streams import BAD_RANK, REDUCTION_MODES

EXCLUDING_RULE = "monitored_mean(f=1, detect_bias=true, discount_repeats=true)"
CLIPPING_RULE = "monitored_mean(f=1, exchangeable=false)"
SHARD_FAULTS = [f"{way}, {spoil}" for way in REDUCTION_MODES for spoil in ("spoil_received", "spoil_result")]


@pytest.fixture
def four_rank_reports(run_on_ranks):
    return run_on_ranks(4, "devices_and_streams")


@pytest.fixture
def two_rank_reports(run_on_ranks):
    return run_on_ranks(2, "devices_and_streams")


@pytest.mark.parametrize("create", [RobustDDP, RobustDDPStrategy, RobustReducer])
@pytest.mark.parametrize(("aggregator", "option"), [("median", False), ("auto", "no")])
def test_the_option_is_never_ignored(create, aggregator, option):
    with pytest.raises(SpecError, match="exchangeable"):
        create(aggregator, f=1, exchangeable=option)


def find_suspects_from_spikes(n, f, spikes):
    """Each entry of `spikes` has the ranks that are clipped in one step."""
    log = ClippingLog(n, f)
    suspects = set()
    for ranks in spikes:
        table = torch.zeros(n, 17)
        table[ranks, :2] = 5
        suspects |= {finding.rank for finding in log.add_step(table)[1]}
    return suspects


@pytest.mark.medium
def test_spikes_make_a_suspect_only_if_chance_does_not_explain_them():
    assert find_suspects_from_spikes(4, 1, [[2], []] * 4) == set()
    assert find_suspects_from_spikes(4, 1, [[2], []] * 5) == {2}
    assert find_suspects_from_spikes(4, 1, [[2]] * 100) == set()  # one run of clipped steps, as with other data
    assert find_suspects_from_spikes(7, 2, [[2], [5], []] * 5) == {2, 5}
    generator = np.random.default_rng(0)
    rare_samples = [step for rank in generator.integers(4, size=500) for step in ([rank], [])]
    assert find_suspects_from_spikes(4, 1, rare_samples) == set()
    assert find_suspects_from_spikes(4, 1, rare_samples + [[2], []] * 20) == {2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "aggregator"),
    [
        ("shuffled", EXCLUDING_RULE),
        ("stream", CLIPPING_RULE),
        ("own dataset", CLIPPING_RULE),
        ("shuffled, told", CLIPPING_RULE),
        ("stream, told", EXCLUDING_RULE),
    ],
)
def test_the_loader_decides_unless_the_option_does(four_rank_reports, two_rank_reports, case, aggregator):
    run = four_rank_reports["trainers"][case]
    assert run["aggregator"] == aggregator
    (choice,) = [line for line in run["log"] if '"auto" selects' in line]
    assert aggregator in choice
    assert not any("keep this" in line for line in run["log"])  # the choices for buffers and metrics
    if case in two_rank_reports["trainers"]:
        assert two_rank_reports["trainers"][case]["aggregator"] == CLIPPING_RULE
        assert "not from an attacker" in two_rank_reports["trainers"][case]["log"][0]


@pytest.mark.slow
def test_a_resumed_run_follows_its_loaders(four_rank_reports):
    assert four_rank_reports["resumed"]["aggregator"] == CLIPPING_RULE
    assert four_rank_reports["resumed with the option"]["aggregator"] == EXCLUDING_RULE
    assert CLIPPING_RULE in four_rank_reports["trainers"]["resumed"]["log"][0]


@pytest.mark.slow
def test_a_rank_that_differs_counts_and_is_reported(four_rank_reports):
    run = four_rank_reports["reversed"]
    assert min(weights[BAD_RANK] for weights in run["weights"]) > 0.2
    assert run["suspects"] == []
    assert f"exclude_ranks=[{BAD_RANK}]" in run["verdict"]


@pytest.mark.slow
def test_the_rank_with_all_spikes_is_suspect(four_rank_reports):
    assert four_rank_reports["spikes"]["suspects"] == [BAD_RANK]
    assert f"5 on rank {BAD_RANK}" in four_rank_reports["spikes"]["verdict"]
    assert four_rank_reports["rare samples"]["suspects"] == []
    assert "1 on rank 0" in four_rank_reports["rare samples"]["verdict"]


@pytest.mark.slow
def test_one_rank_lowers_the_loss_scale_until_its_gradient_fits(four_rank_reports):
    run = four_rank_reports["overflow, auto"]
    lowered = len(run["skipped"])
    assert run["skipped"] == list(range(lowered))
    assert run["scales"][-1] == 256 / 2**lowered < 256
    assert run["weights"][-1][BAD_RANK] > 0
    assert "rejected" not in run["verdict"]
    assert four_rank_reports["overflow, monitored_mean"]["scales"] == [256] * 6


@pytest.mark.slow
def test_a_rank_that_always_overflows_leaves_the_loss_scale_as_it_was(four_rank_reports):
    run = four_rank_reports["always NaN"]
    assert run["scales"] == [8, 4, 2, 1] + [16] * 8
    assert run["suspects"] == [BAD_RANK]
    assert run["identical"]


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("case", [*SHARD_FAULTS, "NaN received", "NaN returned"])
def test_a_wrong_shard_costs_one_step_and_names_its_owner(run_on_ranks, n, case):
    run = run_on_ranks(n, "devices_and_streams")["shards"][case]
    assert run["skipped"] == [2]
    assert run["suspects"] == [BAD_RANK]
    assert run["weights"][-1] == pytest.approx([1 / n] * n)
    assert run["identical"]
    assert max(map(abs, run["model"])) < 1


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4])
def test_a_huge_gradient_is_blamed_on_its_sender(run_on_ranks, n):
    run = run_on_ranks(n, "devices_and_streams")["shards"]["flipped bit"]
    assert run["skipped"] == []
    assert run["suspects"] == [BAD_RANK]
    assert max(map(abs, run["model"])) < 1


@pytest.mark.slow
def test_fsdp_names_the_rank_that_receives_wrongly(four_rank_reports):
    assert four_rank_reports["FSDP"]["skipped"] == [2]
    assert four_rank_reports["FSDP"]["suspects"] == [BAD_RANK]


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", ["auto", "momentum | median", "layerwise(rule=median)"])
def test_an_excluded_rank_has_no_shard(four_rank_reports, aggregator):
    for gathered, sharded in four_rank_reports[f"excluded, {aggregator}"].values():
        assert sharded == pytest.approx(gathered, abs=1e-6)


@pytest.mark.slow
def test_a_rank_that_auto_excludes_has_no_shard(four_rank_reports):
    assert four_rank_reports["outlier"]["weights"][13][BAD_RANK] == 0
    assert four_rank_reports["outlier"]["skipped"] == []
    assert np.isfinite(four_rank_reports["outlier"]["model"]).all()


@pytest.mark.slow
def test_the_last_usable_rank_of_four_is_still_clipped(four_rank_reports):
    assert max(map(abs, four_rank_reports["last rank"]["model"])) < 1


@pytest.mark.slow
def test_one_of_two_ranks_trains_on_if_the_other_has_nan(two_rank_reports):
    assert two_rank_reports["NaN"]["weights"][2:] == [[1, 0], [1, 0]]
    assert two_rank_reports["NaN"]["suspects"] == [BAD_RANK]


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4])
def test_the_logger_has_totals_and_the_bar_only_present_faults(run_on_ranks, n):
    run = run_on_ranks(n, "devices_and_streams")["trainers"]["NaN"]
    assert run["bars"] == [{}, {"robust/suspects": 1}, {"robust/suspects": 1}, {}]
    assert (run["logged"]["robust/rejected"], run["logged"]["robust/rejected_total"]) == (0, 1)


@pytest.mark.slow
def test_a_static_graph_with_manual_optimization_trains_as_in_ddp(four_rank_reports):
    plain, robust = four_rank_reports["trainers"]["static graph"]
    assert robust == pytest.approx(plain, abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", ["auto", "mean", "median"])
def test_a_loss_scale_below_1_blames_nobody(four_rank_reports, aggregator):
    plain = four_rank_reports["low scale, None"]
    run = four_rank_reports[f"low scale, {aggregator}"]
    assert "none of 4 ranks stood out" in run["log"]
    assert run["scale"] < 0.1
    if aggregator != "median":
        assert run["scale"] == plain["scale"]
        assert run["model"] == pytest.approx(plain["model"], abs=1e-4)


@pytest.mark.slow
def test_one_rank_cannot_drive_a_low_loss_scale_to_0(four_rank_reports):
    run = four_rank_reports["NaN below 1"]
    assert run["scales"][-5:] == [2.0**-8] * 5
    assert run["suspects"] == [BAD_RANK]


@pytest.mark.slow
def test_the_end_of_a_stream_is_no_fault(four_rank_reports):
    for run in four_rank_reports["short"]:
        assert "none of 4 ranks stood out" in run["log"]
        assert f"the data had ended: 12 on rank {BAD_RANK}" in run["log"]
        assert "rejected" not in run["log"]
        assert run["logged"]["robust/rejected"] == run["logged"]["robust/rejected_total"] == 0
        assert run["logged"]["robust/unusual"] == 0
    assert four_rank_reports["short"][1]["scale"] == 8


@pytest.mark.slow
def test_the_logger_counts_a_streaming_rank_that_differs(four_rank_reports):
    logged = four_rank_reports["unusual"]["logged"]
    assert (logged["robust/unusual"], logged["robust/suspects"]) == (1, 0)
