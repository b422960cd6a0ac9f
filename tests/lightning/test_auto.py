"""In data-parallel training, "auto" has a rule of its own, which a checkpoint keeps."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import SpecError
from byzflow_lightning import RobustDDP, RobustReducer, VirtualWorkers
from tests.lightning.exclusions import PLUGIN_SETUPS, SAVED_STEP, SETUPS
from tests.lightning.small_models import fit_module, make_loader, make_module, make_network, measure_weight_gap
from tests.released.future_release import patch_auto_rule
from tests.tiers import weekly_case

DDP_RULE = "monitored_mean(f=1, detect_bias=true, discount_repeats=true)"
OLDER_RULE = "arc(f=1) | caf(f=1)"


def test_the_rule_is_that_for_ranks() -> None:
    assert str(RobustDDP("auto", f=1).reducer.aggregator) == str(RobustReducer(" Auto(f=1)").aggregator) == DDP_RULE
    assert str(VirtualWorkers(4, 1, None, "auto").aggregator) == DDP_RULE
    assert str(RobustDDP("auto", f=0).reducer.aggregator) == str(VirtualWorkers(4, 0).aggregator) == "mean"
    assert str(RobustDDP().reducer.aggregator) == str(RobustDDP("auto").reducer.aggregator) == DDP_RULE


def test_virtual_workers_resume_with_todays_rule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fit_with_virtual_workers(epochs: int, **options: Any) -> tuple[Any, Any]:
        module = make_module()
        return module, fit_module(
            module, make_loader(30), VirtualWorkers(5, 1, "alie", "auto"), max_epochs=epochs, **options
        )

    uninterrupted, _ = fit_with_virtual_workers(2)
    fit_with_virtual_workers(1)[1].save_checkpoint(tmp_path / "first.ckpt")
    resumed, _ = fit_with_virtual_workers(2, ckpt_path=tmp_path / "first.ckpt")
    assert measure_weight_gap(uninterrupted, resumed) == 0
    patch_auto_rule(monkeypatch, "ddp", "median")
    changed, _ = fit_with_virtual_workers(2, ckpt_path=tmp_path / "first.ckpt")
    assert measure_weight_gap(uninterrupted, changed) > 0
    assert caplog.text.count("and continues with median(f=1)") == 1


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_healthy_virtual_workers_train_as_with_the_mean(momentum, tmp_path):
    def fit_with_virtual_workers(aggregator, **options):
        module = make_module()
        return module, fit_module(module, make_loader(30), VirtualWorkers(3, 1, None, aggregator, momentum), **options)

    fit_with_virtual_workers("auto", max_epochs=1)[1].save_checkpoint(tmp_path / "auto.ckpt")
    resumed, _ = fit_with_virtual_workers("mean", max_epochs=2, ckpt_path=tmp_path / "auto.ckpt")
    assert measure_weight_gap(resumed, fit_with_virtual_workers("mean", max_epochs=2)[0]) < 1e-5


def test_virtual_workers_exclude_an_attacker_within_twenty_steps():
    workers = VirtualWorkers(5, 1, "ipm(tau=3)", "auto")
    fit_module(make_module(), make_loader(30), workers, max_epochs=20, max_steps=20, log_every_n_steps=1)
    assert workers.aggregation.weights.tolist() == [0, 0.25, 0.25, 0.25, 0.25]


def test_a_reducer_keeps_todays_rule_with_any_state(monkeypatch: pytest.MonkeyPatch) -> None:
    state, named_state = (RobustReducer(name, f=1).state_dict() for name in ("auto", "krum"))
    patch_auto_rule(monkeypatch, "ddp", "median")
    reducer = RobustReducer("auto", f=1)
    reducer.load_state_dict(named_state)
    assert reducer.aggregator.name == "median"
    reducer.load_state_dict(state)
    assert reducer.aggregator.name == "median"


@pytest.mark.usefixtures("single_rank_group")
def test_an_attached_reducer_never_changes_the_rule_in_silence(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    patch_auto_rule(monkeypatch, "ddp", "mean")  # one rank is too few for a rule with f
    state = RobustReducer("auto(f=1)").state_dict()
    reducer = RobustReducer("auto(f=1)")
    reducer.attach(DistributedDataParallel(make_network()))
    assert '"auto" selects mean' in caplog.text
    reducer.load_state_dict(state)
    reducer.load_state_dict(state | {"auto_rule": "median"})
    assert "used median, and continues with mean" in caplog.text


@pytest.mark.parametrize("spec", ["bucketing | auto", "momentum | auto", "layerwise(rule=auto)"])
@pytest.mark.parametrize("create", [RobustDDP, RobustReducer, partial(VirtualWorkers, 4)])
def test_within_a_longer_spec_it_is_refused(create, spec):
    with pytest.raises(SpecError, match="must stand alone"):
        create(aggregator=spec, f=1)


@pytest.mark.slow
@pytest.mark.parametrize("way", [*SETUPS, weekly_case("hybrid")])
def test_a_faulty_rank_is_excluded_and_reported_and_returns(run_on_ranks, way):
    n = 6 if way == "hybrid" else 4
    run = run_on_ranks(n, "exclusions")[way]
    exclusion, ending = run["log"]
    assert f"rank {n - 1}" in exclusion
    assert "excluded, because its gradient" in exclusion
    assert "counts again" in ending
    assert f"1 of {n} ranks" in run["verdict"][0]
    assert "excluded, because" in run["verdict"][1]
    assert "returned in step" in run["verdict"][1]
    if way != "no audit":
        assert run["weights"][0] == pytest.approx([1 / n] * n)
        assert run["weights"][SAVED_STEP][-1] == 0
        assert run["weights"][-1][-1] > 0.8 / n
    assert run["overlaps"] == (way in ("overlap", "accumulation", "no audit", "SyncBatchNorm"))


@pytest.mark.slow
@pytest.mark.parametrize("way", SETUPS)
def test_the_history_is_equal_on_all_ranks_and_resumes(run_on_ranks, way):
    run = run_on_ranks(4, "exclusions")[way]
    assert run["states differ"] == run["resumed state differs"] == []
    assert run["resumed verdict"].splitlines() == run["verdict"]
    assert run["resumed weights"] == run["weights"][SAVED_STEP:]


@pytest.mark.slow
def test_a_run_resumes_with_other_ranks_or_another_rule(run_on_ranks):
    runs = run_on_ranks(4, "exclusions")
    assert runs["three ranks"] == [1 / 3] * 3
    assert runs["suspects without it"] == []
    assert runs["median"] == "median(f=1)"
    assert runs["older rule"] == [DDP_RULE] * 2


@pytest.mark.slow
@pytest.mark.parametrize("way", [*PLUGIN_SETUPS, weekly_case("hybrid")])
def test_a_plugin_gives_its_reason_also_after_a_resume(run_on_ranks, way):
    n = 6 if way == "hybrid" else 4
    run = run_on_ranks(n, "exclusions")[f"plugin, {way}"]
    exclusion, ending = run["log"]
    assert f"rank {n - 1}" in exclusion
    assert "call 3 found it large" in exclusion
    assert "exchangeable" not in exclusion
    assert "counts again" in ending
    assert "call 3 found it large" in run["verdict"][1]
    assert run["resumed verdict"].splitlines() == run["verdict"]
    if way != "two optimizers":  # their states are loaded in `reduce`, after the first report
        assert f"call {SAVED_STEP + 1} found it large" in run["resumed log"]
    assert run["resumed weights"] == run["weights"][SAVED_STEP:]
    assert run["overlaps"] == (way in ("overlap", "no audit"))


@pytest.mark.slow
def test_a_weak_exclusion_makes_no_suspect(run_on_ranks):
    finding = run_on_ranks(4, "exclusions")["weak"]["verdict"][1]
    assert finding.startswith("unusual: rank 3")
    assert "found it large" in finding
    assert sum("excluded, because" in line for line in run_on_ranks(4, "exclusions")["weak"]["log"]) == 1


@pytest.mark.slow
def test_stored_gradients_outlast_an_exclusion_and_rule_out_fsdp(run_on_ranks):
    runs = run_on_ranks(4, "exclusions")
    assert runs["momentum"][-1] == pytest.approx([0.3, 0.3, 0.3, 0])
    assert "steps in momentum" in runs["refusal"]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["overlap", "gather", "FSDP"])
def test_evidence_ends_where_the_host_has_changed(run_on_ranks, way):
    for runs in run_on_ranks(4, "exclusions")[f"hosts, {way}"]:
        assert runs["abcd"]["suspects"] == runs["xbcd"]["suspects"] == ["rank 3 (d cpu)"]
        assert runs["unnamed"]["suspects"] == ["rank 3 (x cpu)"]
        assert runs["abcd"]["log"] == runs["unnamed"]["log"] == []
        for hosts, moved in (("abcx", "for rank 3:"), ("adcb", "for rank 1, rank 3:")):
            assert runs[hosts]["suspects"] == []
            assert runs[hosts]["weights"] == pytest.approx([0.25] * 4)
            (line,) = runs[hosts]["log"]
            assert moved in line


@pytest.mark.slow
def test_evidence_ends_with_another_gpu_of_the_same_name(run_on_ranks):
    runs = run_on_ranks(4, "exclusions")["GPUs"]
    assert len(runs["abcd"]["suspects"]) == 1
    assert runs["abcx"]["suspects"] == []
