"""FSDP with a broken rank, and `RankWatch`: in real processes, see `tests.lightning.sharded`."""

from typing import Any

import pytest
import torch
from torch import nn

from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning import RankWatch
from byzflow_lightning.watch.outliers import Comparison, is_beyond_chance
from tests.tiers import weekly_case

Report = dict[str, Any]


@pytest.fixture(scope="module")
def fsdp_reports(run_on_ranks) -> Report:
    return run_on_ranks(4, "sharded")


@pytest.mark.slow
def test_the_sharded_gradient_is_the_aggregate_of_whole_ones(fsdp_reports: Report) -> None:
    differences = fsdp_reports["features"]
    assert differences.pop("bfloat16") < 0.02
    assert len(differences) == 9
    assert set(differences.values()) == {0.0}


@pytest.mark.parametrize("way", ["plain", "ModelParallelStrategy", "FSDPStrategy"])
@pytest.mark.slow
@pytest.mark.weekly
def test_a_broken_rank_costs_less_than_two_percent_and_is_named(run_on_ranks, way: str) -> None:
    runs = run_on_ranks(4, "sharded", "train", way)
    healthy = runs["none"]
    assert healthy["summary"] == ""
    assert healthy["loss"] < 1.0  # guessing gives 1.39
    messages = {"NaN": "rank 3 was rejected in 60 of 60 steps", "garbage": "rank 3 had weight 0 in"}
    for fault, line in messages.items():
        assert runs[fault]["loss"] < 1.02 * healthy["loss"], fault
        assert runs[fault]["summary"].startswith(line)


@pytest.mark.slow
@pytest.mark.weekly
def test_tensor_parallelism_is_refused_wherever_it_is_in_a_block(run_on_ranks) -> None:
    errors = run_on_ranks(6, "sharded")["tensor parallel"]
    assert len(errors) == 2
    assert all(error.startswith("tensor parallelism") and "1.weight" in error for error in errors)


@pytest.mark.slow
@pytest.mark.weekly
def test_replicas_of_three_ranks_each_bear_a_broken_rank(run_on_ranks) -> None:
    report = run_on_ranks(6, "sharded")
    assert report["difference"] == 0.0
    assert report["weights"][5] < 0.01
    assert 0.8 < sum(report["weights"]) < 1.01  # arc shortens long gradients


@pytest.mark.slow
def test_a_run_resumes_exactly_from_either_kind_of_checkpoint(fsdp_reports: Report) -> None:
    assert fsdp_reports["resumed"] == {"one file": True, "a folder": True}


@pytest.mark.slow
def test_a_rank_whose_data_end_early_makes_as_many_steps(fsdp_reports: Report) -> None:
    assert 0.5 < fsdp_reports["uneven"].pop("val") < 1.2
    assert fsdp_reports["uneven"] == {"steps": 60, "rejected": {"3": 20}}


@pytest.mark.slow
def test_two_optimizers_share_a_gradient(fsdp_reports: Report) -> None:
    assert fsdp_reports["shared gradient"] is True


@pytest.mark.slow
def test_what_fsdp_cannot_do_is_refused_in_one_line(fsdp_reports: Report) -> None:
    messages = fsdp_reports["refused"]
    assert messages["a plain model"].startswith("Sequential is not distributed")
    assert "FSDP keeps shards" in messages["gather"]
    assert "remembers earlier steps" in messages["momentum"]
    assert "needs at least 5" in messages["too few"]
    assert messages["tensor parallel"] == messages["watch tensor parallel"]
    assert messages["tensor parallel"].startswith("tensor parallelism")
    assert "set_gradient_divide_factor" in messages["divide factor"]
    assert not [line for line in messages.values() if "\n" in line]


@pytest.mark.parametrize(
    "kind", ["DistributedDataParallel", weekly_case("FullyShardedDataParallel"), weekly_case("fully_shard")]
)
@pytest.mark.slow
def test_the_watch_names_the_rank_and_changes_no_bit(run_on_ranks, kind: str) -> None:
    faults = run_on_ranks(4, "sharded", "watch", kind)
    assert all(run["same"] for run in faults.values())
    assert faults.pop("none")["named"] == {}
    assert {name: list(run["named"]) for name, run in faults.items()} == {name: ["3"] for name in faults}
    assert faults["NaN"]["named"]["3"].startswith("step 5: NaN")
    assert "hardly any gradient" in faults["zero"]["named"]["3"]
    assert "gradients in another direction" in faults["flipped"]["named"]["3"]


def test_a_watch_needs_a_process_group_and_a_number() -> None:
    with pytest.raises(ByzflowError, match="init_process_group"):
        RankWatch().attach(nn.Linear(2, 2))
    for every in (0, True, 1.5):
        with pytest.raises(SpecError, match="every must be an int >= 1"):
            RankWatch(every)  # type: ignore[arg-type]
    assert RankWatch().suspects() == {}


# `Comparison` alone


def make_healthy_gradients(n: int, steps: int, seed: int = 0) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    shared = torch.randn(40, generator=generator)
    return [shared + torch.randn(n, 40, generator=generator) for _ in range(steps)]


@pytest.mark.slow
def test_healthy_ranks_are_not_named() -> None:
    for seed in range(3):
        comparison = Comparison(4)
        for gradients in make_healthy_gradients(4, 300, seed):
            assert comparison.add_samples(gradients, [10, 30]) == []


@pytest.mark.medium
def test_equal_gradients_and_diverged_trainings_name_no_rank() -> None:
    comparison = Comparison(3)
    for value in (0.0, 1.0, torch.nan):
        for _ in range(40):
            assert comparison.add_samples(torch.full((3, 8), value), [8]) == []


def test_false_alarm_probability_is_exact() -> None:
    assert not is_beyond_chance(9, 9, 8)  # 8**-9 is 7e-9
    assert is_beyond_chance(10, 10, 8)
    assert not is_beyond_chance(80, 640, 8)
    assert is_beyond_chance(640, 640, 3)
