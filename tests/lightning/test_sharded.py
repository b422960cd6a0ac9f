"""FSDP with a broken rank, and `RankWatch`: in real processes, see `tests.lightning.sharded`."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning import RankWatch
from byzflow_lightning.watch.outliers import Comparison, is_beyond_chance
from tests.tiers import weekly_case

Found = dict[str, Any]


@pytest.fixture(scope="module")
def found(on_ranks) -> Found:
    return on_ranks(4, "sharded")


@pytest.mark.slow
def test_the_sharded_gradient_is_the_aggregate_of_whole_ones(found: Found) -> None:
    differences = found["features"]
    assert differences.pop("bfloat16") < 0.02
    assert len(differences) == 9
    assert set(differences.values()) == {0.0}


@pytest.mark.parametrize("way", [weekly_case("plain"), weekly_case("ModelParallelStrategy"), "FSDPStrategy"])
@pytest.mark.slow
def test_a_broken_rank_costs_less_than_two_percent_and_is_named(on_ranks, way: str) -> None:
    runs = on_ranks(4, "sharded", "train", way)
    sound = runs["none"]
    assert sound["told"] == ""
    assert sound["loss"] < 1.0  # guessing gives 1.39
    told = {"NaN": "rank 3 was rejected in 60 of 60 steps", "garbage": "rank 3 had weight 0 in"}
    for fault, line in told.items():
        assert runs[fault]["loss"] < 1.02 * sound["loss"], fault
        assert runs[fault]["told"].startswith(line)


@pytest.mark.slow
def test_tensor_parallelism_is_refused_wherever_it_is_in_a_block(on_ranks) -> None:
    errors = on_ranks(6, "sharded")["tensor parallel"]
    assert len(errors) == 2
    assert all(error.startswith("tensor parallelism") and "1.weight" in error for error in errors)


@pytest.mark.slow
def test_replicas_of_three_ranks_each_bear_a_broken_rank(on_ranks) -> None:
    found = on_ranks(6, "sharded")
    assert found["difference"] == 0.0
    assert found["weights"][5] < 0.01
    assert 0.8 < sum(found["weights"]) < 1.01  # arc shortens long gradients


@pytest.mark.slow
def test_a_run_resumes_exactly_from_either_kind_of_checkpoint(found: Found) -> None:
    assert found["resumed"] == {"one file": True, "a folder": True}


@pytest.mark.slow
def test_a_rank_whose_data_end_early_makes_as_many_steps(found: Found) -> None:
    assert 0.5 < found["uneven"].pop("val") < 1.2
    assert found["uneven"] == {"steps": 60, "rejected": {"3": 20}}


@pytest.mark.slow
def test_two_optimizers_share_a_gradient(found: Found) -> None:
    assert found["shared gradient"] is True


@pytest.mark.slow
def test_what_fsdp_cannot_do_is_refused_in_one_line(found: Found) -> None:
    told = found["refused"]
    assert told["a plain model"].startswith("Sequential is not distributed")
    assert "FSDP keeps shards" in told["gather"]
    assert "remembers earlier steps" in told["momentum"]
    assert "needs at least 5" in told["too few"]
    assert told["tensor parallel"] == told["watch tensor parallel"]
    assert told["tensor parallel"].startswith("tensor parallelism")
    assert "set_gradient_divide_factor" in told["divide factor"]
    assert told["an old torch"].startswith("robust FSDP needs torch 2.9 or newer")
    assert not [line for line in told.values() if "\n" in line]


@pytest.mark.parametrize(
    "kind", ["DistributedDataParallel", weekly_case("FullyShardedDataParallel"), weekly_case("fully_shard")]
)
@pytest.mark.slow
def test_the_watch_names_the_rank_and_changes_no_bit(on_ranks, kind: str) -> None:
    faults = on_ranks(4, "sharded", "watch", kind)
    assert all(each["same"] for each in faults.values())
    assert faults.pop("none")["named"] == {}
    assert {name: list(each["named"]) for name, each in faults.items()} == {name: ["3"] for name in faults}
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


def rows(n: int, steps: int, seed: int = 0) -> list[torch.Tensor]:
    draw = torch.Generator().manual_seed(seed)
    shared = torch.randn(40, generator=draw)
    return [shared + torch.randn(n, 40, generator=draw) for _ in range(steps)]


@pytest.mark.slow
def test_healthy_ranks_are_not_named() -> None:
    for seed in range(3):
        comparison = Comparison(4)
        for each in rows(4, 300, seed):
            assert comparison.add_samples(each, [10, 30]) == []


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
