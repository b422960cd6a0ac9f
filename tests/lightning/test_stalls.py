"""A hung, dead or slow rank is named, no other one is, and the last whole step is saved."""

import re
import sys
from dataclasses import replace

import pytest
import torch

from tests.lightning.compiled_steps import train_compiled_modules
from tests.lightning.shared_ranks import call_on_ranks
from tests.lightning.stalls import BATCHES, EPOCHS, StallCase, StallingModule, fit, run_case
from tests.tiers import weekly_except

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")]

PHASES = {
    "data": "data loading",
    "forward": "training_step",
    "backward": "backward",
    "optimizer": "on_before_optimizer_step",
    "hook": "on_train_batch_end",
    "validation": "validation_step",
    "checkpoint": "saving a checkpoint",
    "epoch end": "on_train_epoch_end",
}
HANGS = [
    StallCase("hang", "data", 2, "RobustDDP", "ddp", batch=11),
    StallCase("hang", "forward", 0, "RankWatch", "torchrun", accumulation=2),
    StallCase("hang", "backward", 1, "RobustDDP", "ddp_spawn", batch=6),
    StallCase("hang", "optimizer", 0, "strategy"),
    StallCase("hang", "hook", 1, "RankWatch", "ddp"),
    StallCase("hang", "validation", 2, "RobustDDP", "torchrun", batch=11),
    StallCase("hang", "checkpoint", 0, "RankWatch", "ddp_spawn", batch=11),
    StallCase("hang", "epoch end", 1, "RobustDDP", batch=11),
]
OTHER_TOOL = {"RobustDDP": "RankWatch", "RankWatch": "RobustDDP", "strategy": "RankWatch"}
HANGS += [replace(case, tool=OTHER_TOOL[case.tool], launcher="ddp_fork") for case in HANGS]
LOSSES = [
    StallCase("kill", rank=0, launcher="torchrun"),
    StallCase("kill", rank=2, launcher="ddp", workers=1),
    StallCase("kill", rank=0, tool="RankWatch", launcher="ddp"),
    StallCase("kill", rank=1, tool="RankWatch", launcher="torchrun", workers=1),
    StallCase("kill", rank=0, launcher="ddp_spawn"),
    StallCase("stop", rank=0, launcher="ddp"),
    StallCase("stop", rank=0, tool="RankWatch", launcher="torchrun"),
    StallCase("stop", rank=2, tool="RankWatch", launcher="ddp_spawn"),
    StallCase("gil", rank=0, workers=1),
    StallCase("gil", rank=1, tool="RankWatch", launcher="ddp"),
    StallCase("error", "hook", rank=2, launcher="torchrun"),
    StallCase("barrier", "hook", rank=2),
]


def check_last_step(case, outcome):
    """Check that the checkpoint has the weights of the last step, and that a resumed run makes each later step."""
    file = outcome.folder / "on_exception.ckpt"
    assert file.exists(), outcome.output
    checkpoint = torch.load(file, weights_only=False)
    # RobustDDP's ranks wait for each other before they finish a batch, and repeat an unfinished epoch's last step.
    is_batch_done = case.tool == "RankWatch" and case.phase in ("hook", "optimizer", "epoch end")
    step = (case.batch + is_batch_done) // case.accumulation
    assert checkpoint["global_step"] == step, outcome.output
    for name, weights in torch.load(outcome.folder / f"weights{step}.pt").items():
        assert checkpoint["state_dict"][name].equal(weights)
    assert ("byzflow" in checkpoint) == (case.tool != "RankWatch")
    assert not list(outcome.folder.glob("*.part"))
    options = {"accumulation": case.accumulation, "enable_checkpointing": False}
    trainer = fit(StallingModule(), 1, checkpoint=file, epochs=EPOCHS + 2, **options)
    assert trainer.global_step == (EPOCHS + 2) * BATCHES // case.accumulation
    return checkpoint


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("case", weekly_except(HANGS, HANGS[:2]), ids=str)
def test_a_hung_rank_is_named_with_its_line_and_the_last_step_is_saved(case, tmp_path):
    outcome = run_case(case, tmp_path)
    assert outcome.code != 0
    assert outcome.list_lost_ranks() == [case.rank], outcome.output
    place = rf"step \d+ \({PHASES[case.phase]}\), at stalls.py:\d+ in read_from_lost_mount"
    assert re.search(rf"because of rank {case.rank} \(\S+ cpu\): .* {place}", outcome.output), outcome.output
    assert re.search(rf"ranks \[{case.rank}\]: {place}", (tmp_path / "stalls.txt").read_text())
    check_last_step(case, outcome)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("case", weekly_except(LOSSES, [LOSSES[1], LOSSES[5]]), ids=str)
def test_a_lost_rank_is_named_and_the_last_step_is_saved(case, tmp_path):
    outcome = run_case(case, tmp_path)
    assert outcome.code != 0
    assert outcome.list_lost_ranks() == [case.rank], outcome.output
    check_last_step(case, outcome)


TIMEOUTS = [
    StallCase("hang", "hook", 0, "RankWatch", "ddp", ending="group"),
    # Without stall_timeout, Lightning's launcher may leave a hung child behind, as in plain DDP.
    StallCase("hang", "validation", 2, "RobustDDP", "torchrun", ending="group", batch=11),
    StallCase("kill", "forward", 2, "RobustDDP", "ddp", ending="none"),
]


@pytest.mark.parametrize("case", TIMEOUTS, ids=str)
@pytest.mark.weekly
def test_without_stall_timeout_a_failed_job_names_only_the_lost_rank(case, tmp_path):
    outcome = run_case(case, tmp_path)
    assert outcome.code != 0
    assert outcome.list_lost_ranks() == [case.rank], outcome.output
    if case.rank != 0:
        assert [name.partition(" (")[0] for name in outcome.read_verdict()["suspects"]] == [f"rank {case.rank}"]
        assert torch.load(tmp_path / "on_exception.ckpt", weights_only=False)["byzflow"]["memories"]


@pytest.mark.weekly
def test_a_pause_is_logged_once_and_is_no_fault(tmp_path):
    outcome = run_case(StallCase("pause", "validation", 2, ending="none", batch=11), tmp_path)
    assert outcome.code == 0, outcome.output
    assert len(re.findall(r"because of rank 2 .*\(validation_step\)", outcome.output)) == 1, outcome.output
    assert "no fault" in outcome.output
    assert outcome.list_lost_ranks() == outcome.read_verdict()["findings"] == []


@pytest.mark.weekly
def test_if_all_ranks_hang_none_is_named(tmp_path):
    outcome = run_case(StallCase("hang", rank=-1), tmp_path)
    assert outcome.code != 0
    assert "no single rank is missing" in outcome.output
    assert outcome.list_lost_ranks() == []
    assert "ranks [0, 1, 2]" in (tmp_path / "stalls.txt").read_text()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("extra", weekly_except(["attacker", "diverged"], ["diverged"]))
def test_an_excluded_or_diverged_rank_does_not_save(extra, tmp_path):
    case = StallCase("hang", rank=2, extra=extra, batch=26)
    outcome = run_case(case, tmp_path)
    assert "rank 1 has saved" in outcome.output, outcome.output
    check_last_step(case, outcome)


@pytest.mark.weekly
def test_fsdp_names_the_rank_and_saves_nothing(tmp_path):
    outcome = run_case(StallCase("hang", rank=2, launcher="ddp", extra="fsdp"), tmp_path)
    assert outcome.list_lost_ranks() == [2], outcome.output
    assert "the earlier checkpoint stays: each rank holds only a shard" in outcome.output
    assert not list(tmp_path.glob("on_exception*"))


SLOW_PARTS = {"data": "data loading", "forward": "forward pass", "backward": "backward pass", "hook": "and hooks"}
SLOW_RANKS = [
    *(StallCase("slow", phase, 2, "RobustDDP", ending="none") for phase in SLOW_PARTS),
    *(StallCase("slow", phase, 0, "RankWatch", ending="none") for phase in SLOW_PARTS),
    StallCase("slow", "data", 1, ending="none", extra="stream"),
]


@pytest.mark.parametrize("case", weekly_except(SLOW_RANKS, [SLOW_RANKS[2]]), ids=str)
def test_a_slow_rank_is_named_with_its_part_and_is_no_suspect(case, tmp_path):
    outcome = run_case(case, tmp_path)
    assert outcome.code == 0, outcome.output
    verdict = outcome.read_verdict()
    assert re.findall(r"rank (\d)", verdict["training"]["delays"]) == [str(case.rank)]
    assert SLOW_PARTS[case.phase] in verdict["training"]["delays"]
    assert verdict["suspects"] == outcome.list_lost_ranks() == []


@pytest.mark.weekly
def test_a_compiled_step_with_manual_optimization_trains_as_in_ddp():
    plain, *others = call_on_ranks(3, train_compiled_modules)
    for weights in others:
        torch.testing.assert_close(weights, plain)
