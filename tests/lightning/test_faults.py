"""Reports of faulty ranks: the statistics alone, and trainings in real processes, see `tests.lightning.faults`."""

import errno
import pickle
import re
import socket
from itertools import islice
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.lightning import rank_watch as benchmark
from byzflow.errors import SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from byzflow_lightning.reducer.faults import fault_log
from byzflow_lightning.reducer.faults.rank_statistics import RankStatistics
from byzflow_lightning.reducer.faults.reduction_monitor import RARE_SAMPLES_RULE
from byzflow_lightning.reducer.faults.step_counter import StepCounter
from byzflow_lightning.reducer.replicas import replica_check
from tests.core.fault_files import read_faults
from tests.lightning import faults as scenarios
from tests.lightning.conftest import run_ranks
from tests.lightning.shared_ranks import run_scenario_once
from tests.ports import LOOPBACK
from tests.tiers import weekly_case

FIRST_FAULTY_STEP = 12
GARBAGE_KINDS = {"jump", "large", "ignored"}
ALL_RANKS_MASK = np.ones(4, dtype=bool)


def run_training(run):
    return run_scenario_once(4, scenarios.train_with_fault, run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "kinds", "max_delay"),
    [
        ("RobustDDP/NaN", {"NaN"}, 0),
        *(weekly_case(f"{tool}/NaN", {"NaN"}, 0) for tool in ("RankWatch", "FSDP", "both", "accumulation", "resumed")),
        ("RankWatch/flipped bits", {"NaN", "jump"}, 0),
        weekly_case("RobustDDP/flipped bits", {"NaN", "jump"}, 0),
        ("FSDP/garbage", GARBAGE_KINDS, 19),
        *(weekly_case(f"{tool}/garbage", GARBAGE_KINDS, 19) for tool in ("RobustDDP", "RankWatch", "Fabric")),
        ("RobustDDP/corrupt shard", {"steady difference"}, 19),
        *(weekly_case(f"{tool}/corrupt shard", {"steady difference"}, 19) for tool in ("RankWatch", "FSDP")),
        ("both/error", {"error"}, 0),
        ("both/error in backward", {"error"}, 0),
        ("RankWatch/flipped weight", {"replica"}, 19),
    ],
)
def test_a_fault_is_in_the_log_and_in_the_file_within_20_steps(run, kinds, max_delay):
    faults, lines = run_training(run)["faults"], run_training(run)["log"]
    assert {fault["rank"] for fault in faults} == {3}
    assert len({(fault["kind"], fault["step"]) for fault in faults}) == len(faults)
    first = faults[0]
    assert first["kind"] in kinds
    assert FIRST_FAULTY_STEP <= first["step"] <= FIRST_FAULTY_STEP + max_delay
    facts = f"step {first['step']}", "rank 3", socket.gethostname()[:64], "cpu", first["evidence"], first["advice"]
    assert any(all(fact in line for fact in facts) for line in lines)
    if run.startswith("RankWatch"):
        assert list(run_training(run)["suspects"]) == ["3"]


@pytest.mark.slow
@pytest.mark.parametrize("run", ["RobustDDP/none", "RankWatch/none"])
def test_a_healthy_training_leaves_no_file(run):
    assert not run_training(run)["file"]
    assert not [line for line in run_training(run)["log"] if re.search(r"\bstep \d", line)]


@pytest.mark.slow
@pytest.mark.weekly
def test_each_reduction_that_cuts_rare_samples_warns_once():
    logs = dict(run_scenario_once(4, scenarios.collect_rare_sample_logs))
    assert logs.pop("mean") == logs.pop(RARE_SAMPLES_RULE) == []
    assert {name: len(lines) for name, lines in logs.items()} == dict.fromkeys(logs, 1)
    assert all("rare samples" in line and RARE_SAMPLES_RULE in line for (line,) in logs.values())


@pytest.mark.slow
def test_the_first_rank_quotes_the_error_of_another_and_the_training_continues():
    for fault, text in (("error", "ValueError: bad batch"), ("error in backward", "OutOfMemoryError: no memory?[2J")):
        run = run_training(f"both/{fault}")
        (report,) = run["faults"]
        assert text in report["evidence"]
        assert run["steps"] == FIRST_FAULTY_STEP + 3


@pytest.mark.slow
@pytest.mark.parametrize("host", [weekly_case("FSDP"), "RankWatch"])
def test_an_error_that_ends_the_run_stays_in_the_file(tmp_path, host):
    with pytest.raises(AssertionError, match="bad batch"):
        run_ranks(tmp_path, 4, "tests.lightning.faults", "unused", host)
    (fault,) = read_faults(tmp_path / "faults.jsonl")
    assert (fault.rank, fault.step, fault.kind) == (3, FIRST_FAULTY_STEP, "error")


@pytest.mark.slow
def test_a_watch_sees_the_gradient_after_a_hook_that_came_later(run_on_ranks):
    faults = run_on_ranks(3, "faults", "late hook")["faults"]
    assert [(fault["rank"], fault["step"], fault["kind"]) for fault in faults] == [(2, FIRST_FAULTY_STEP, "NaN")]


@pytest.mark.slow
def test_the_refusal_of_two_ranks_recommends_auto(run_on_ranks):
    assert '"auto"' in run_on_ranks(3, "faults", "late hook")["refusal"]


@pytest.mark.slow
def test_hybrid_sharding_names_a_rank_of_another_replica():
    faults = run_scenario_once(4, scenarios.list_hybrid_sharding_faults)
    assert [(fault["rank"], fault["kind"]) for fault in faults] == [(3, "NaN")]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["wrong step", "wrong parameters", "wrong aggregation"])
@pytest.mark.weekly
def test_fsdp_believes_the_owner_of_a_shard(fault):
    healthy_loss = run_scenario_once(4, scenarios.train_with_faulty_shard_owner, "none")
    assert healthy_loss < 1.39  # guessing
    assert not run_scenario_once(4, scenarios.train_with_faulty_shard_owner, fault) < 1.1 * healthy_loss


@pytest.mark.slow
def test_an_excluded_rank_does_not_count_and_is_not_reported():
    report = run_scenario_once(4, scenarios.measure_excluded_rank_gaps)
    assert max(report["gaps"].values()) < 1e-6
    assert not report["file"]
    assert (report["verdict"]["participants"], report["verdict"]["findings"]) == (3, [])


@pytest.mark.slow
def test_wrong_settings_end_the_run_before_it_trains():
    refusals = run_scenario_once(4, scenarios.collect_refusals)
    assert re.search(r"exclude_ranks.*\b4\b", refusals["range"])
    assert re.search(r"exclude_ranks.*\[0, 1\]", refusals["half"])
    assert "folder" in refusals["folder"]


@pytest.mark.parametrize("tool", [RobustDDP, RobustReducer])
@pytest.mark.parametrize(
    ("key", "value"),
    [*(("exclude_ranks", v) for v in (3, "3", [-1], [True], [1.0])), *(("audit_file", v) for v in (1, "", "s3://a/b"))],
)
def test_invalid_arguments_are_refused(tool, key, value):
    with pytest.raises(SpecError, match=key):
        tool(f=1, **{key: value})


def test_a_watch_can_be_sent_to_spawned_ranks(tmp_path):
    assert pickle.loads(pickle.dumps(RankWatch(audit_file=tmp_path / "a"))).fault_log.file == tmp_path / "a"


# The log, in a group of one rank


@pytest.fixture
def attached_fault_log(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        log = fault_log.FaultLog(tmp_path / "new" / "faults.jsonl")
        with mock.patch.object(socket, "gethostname", return_value="a\nb\x1b" + 100 * "c"):
            log.attach(nn.Linear(1, 1), dist.group.WORLD)
        yield log
    finally:
        dist.destroy_process_group()


def test_repeats_back_off_and_a_later_fault_is_reported_at_once(attached_fault_log):
    for step in (*range(20), 19, 5000):
        attached_fault_log.step = step
        attached_fault_log.report(0, "NaN", "evidence", "advice")
    faults = read_faults(attached_fault_log.file)
    assert [(fault.step, fault.count) for fault in faults] == [(0, 1), (1, 2), (3, 4), (7, 8), (15, 16), (5000, 21)]
    assert faults[0].host == "a b?" + 60 * "c"


def test_a_full_disk_is_logged_once_and_ends_nothing(attached_fault_log, caplog):
    with mock.patch("os.fsync", side_effect=OSError(errno.ENOSPC, "No space left")):
        for step in range(2):
            attached_fault_log.report(0, "NaN", "evidence", "advice", step=step)
    assert caplog.text.count("No space left") == 1
    assert caplog.text.count("evidence") == 2


@pytest.mark.parametrize("optimizers", [0, 1, 2])
def test_steps_are_those_of_the_optimizers_or_by_hand(optimizers):
    model, counter = nn.Linear(2, 1), StepCounter()
    counter.add_model(model)
    own = [torch.optim.SGD([p], lr=0.1) for p in list(model.parameters())[:optimizers]]
    foreign, steps = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=0.1), []
    for _ in range(3):
        for _ in range(2):
            model(torch.ones(2)).sum().backward()
            counter.note_backward()
            steps.append(counter.steps)
        for optimizer in (*own, foreign):
            optimizer.step()
        if not own:
            model.weight.detach().add_(1)
    assert steps == [0, 0, 1, 1, 2, 2]


# The statistics


def test_overflows_of_a_loss_scale_name_only_a_rank_that_has_most_of_them():
    any_rank, one_rank = RankStatistics(4), RankStatistics(4)
    assert not any(any_rank.add_nonfinite(np.arange(4) == step % 4, is_scaled=True) for step in range(100))
    findings = [one_rank.add_nonfinite(np.arange(4) == 1, is_scaled=True) for _ in range(16)]
    assert not any(findings[:-1])
    assert [finding.rank for finding in findings[-1]] == [1]


def test_a_diverged_training_names_no_further_rank():
    statistics = RankStatistics(4)
    assert not statistics.add_nonfinite(np.arange(4) > 0, is_scaled=False)
    assert not statistics.add_nonfinite(np.arange(4) == 0, is_scaled=False)
    assert any(statistics.add_nonfinite(np.arange(4) == 0, is_scaled=False) for _ in range(10))


def test_a_window_finds_an_ignored_rank_late_in_a_run_and_a_selection_names_nobody():
    late, selection, generator = RankStatistics(4), RankStatistics(4), np.random.default_rng(0)
    for _ in range(500):
        assert not late.add_weights(np.full(4, 0.25), ALL_RANKS_MASK)
        assert not selection.add_weights(np.eye(4)[generator.integers(4)], ALL_RANKS_MASK)
    findings = [late.add_weights(np.array([0, 1, 1, 1]) / 3, ALL_RANKS_MASK) for _ in range(20)]
    assert [finding.rank for finding in findings[-1]] == [0]


@pytest.mark.parametrize("value", [0.0, 1.0, np.nan, np.inf, 1e38])
def test_equal_gradients_name_no_rank(value):
    statistics = RankStatistics(4)
    for _ in range(50):
        assert not statistics.add_sizes(np.full(4, value))
        assert not statistics.add_sketches(np.full((4, 8), value), ALL_RANKS_MASK)


@pytest.mark.medium
def test_the_benchmark_names_garbage_and_no_healthy_rank():
    steps = list(islice(benchmark.train(4, True, 0, 300), benchmark.FIRST_FAULTY_STEP + 5))
    for make_observer in benchmark.TOOLS.values():
        delay, false_alarms = benchmark.measure_delay(make_observer(4), steps, lambda g: benchmark.draw_noise(g, 100))
        assert delay <= 5
        assert false_alarms == 0


@pytest.mark.parametrize("size", [1e30, np.inf])
def test_a_rank_whose_huge_gradients_have_ended_is_not_blamed_for_its_data(size):
    statistics, generator, kinds = RankStatistics(4), np.random.default_rng(0), []
    direction = generator.normal(size=256)
    for step in range(70):
        sketches, sizes = generator.normal(size=(4, 256)), np.ones(4)
        if 25 <= step < 40:  # from a flipped bit in a weight until it is healed
            sketches[0], sizes[0] = 1e30 * direction, size
        findings = statistics.add_nonfinite(np.isinf(sizes), is_scaled=False) + statistics.add_sizes(sizes)
        kinds += [finding.kind for finding in findings + statistics.add_sketches(sketches, ALL_RANKS_MASK)]
    assert kinds
    assert "steady difference" not in kinds


def test_no_claim_of_a_rank_decides_which_rank_logs(attached_fault_log, caplog, monkeypatch):
    monkeypatch.setattr(replica_check, "all_gather_rows", lambda own, _: torch.full((1, own.numel()), -5))
    monkeypatch.setattr(replica_check.rendezvous, "wait_for_ranks", lambda *_: False)
    copies = replica_check.Copies({"weight": torch.ones(2)}, torch.device("cpu"), dist.group.WORLD)
    assert not replica_check.ReplicaCheck(copies, attached_fault_log, every=20, heal=True).compare()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
