"""`AttackedDDP` on real ranks."""

import pickle
from types import SimpleNamespace

import lightning.pytorch as pl
import pytest
from lightning.pytorch.strategies import FSDPStrategy

from byzflow.errors import SpecError
from byzflow_lightning import AttackedDDP, VirtualWorkers
from tests.attack_specs import ATTACKS, PER_RECEIVER
from tests.lightning import attacked_ranks
from tests.lightning.attacked_ranks import RANKS, Classifier, make_data
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.lightning.shared_ranks import call_on_ranks

CLIPPING = "centered_clipping(f=1, tau=0.3)"  # its state is a vector, of which each rank has a shard


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "attackers", "aggregator", "variant", "setting"),
    [
        ("ipm(tau=5)", [3], None, "plain", "float32"),
        ("alie(z=2)", [0, 2], None, "plain", "accumulation"),
        ("alie(z=2)", [3], None, "plain", "bfloat16"),
        ("ipm(tau=5)", [3], None, "plain", "bfloat16 weights"),
        ("rop", [3], None, "plain", "loss scale"),
        ("ipm(tau=5)", [3], None, "unused", "accumulation"),
        ("ipm(tau=5)", [3], None, "reentrant", "float32"),
        ("ipm(tau=5)", [3], None, "static", "float32"),
        ("gaussian", [3], None, "channels last", "float32"),
        ("sign_flip(knowledge=own)", [1, 3], "mean", "channels last", "accumulation"),
        ("rop", [0], "median(f=1)", "plain", "accumulation"),
        ("alie(z=2)", [3], "median(f=1)", "unused", "loss scale"),
        ("opt_ipm", [3], CLIPPING, "plain", "float32"),
    ],
)
def test_the_reduced_gradient_is_the_attack_on_the_true_gradients(attack, attackers, aggregator, variant, setting):
    scenario = attacked_ranks.measure_reduction_errors
    errors = call_on_ranks(RANKS, scenario, attack, attackers, aggregator, variant, setting)
    rounding = 0.02 if setting == "bfloat16 weights" else 1e-4
    assert len(errors) >= 2
    assert max(error for error, _ in errors) < rounding
    assert min(distance for _, distance in errors) > 0.05


@pytest.mark.slow
def test_each_registered_attack_runs_or_is_refused_before_the_first_step():
    outcomes = call_on_ranks(RANKS, attacked_ranks.run_each_attack, ATTACKS)
    refusals = {spec: outcome for spec, outcome in outcomes.items() if isinstance(outcome, str)}
    assert refusals.keys() == {*PER_RECEIVER, "adaptive_backdoor", "fang_krum"}  # that needs four honest ranks
    assert all(spec in reason for spec, reason in refusals.items())
    assert [spec for spec, has_effect in outcomes.items() if not has_effect] == []


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["overlap", "loss scale"])
def test_an_adaptive_attack_gets_the_aggregators_state_with_the_attacker_last(setting):
    name, excluded, honest_counts = call_on_ranks(RANKS, attacked_ranks.spy_on_aggregator, setting)
    assert (name, excluded) == ("monitored_mean", [3])
    assert honest_counts == [2, 3]  # an honest rank fails in some steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "is_robust"),
    [("gaussian", False), ("rop", True), ("undo_progress", False), ("backdoor(pieces=3, until=6)", False)],
)
def test_a_resumed_attack_continues_with_its_state(attack, is_robust):
    resumed, forgetful = call_on_ranks(RANKS, attacked_ranks.resume, attack, is_robust)
    assert 100 * resumed < forgetful  # DDP sums in another order after a resume


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "is_robust"), [("plain", False), ("manual", True)])
def test_the_attackers_train_on_poisoned_batches(variant, is_robust):
    metrics, lines = call_on_ranks(RANKS, attacked_ranks.poison_batches, None, variant, is_robust)
    assert metrics["accuracy"] < 0.5
    assert "under attack: ranks [1, 2, 3]" in lines[0]


@pytest.mark.slow
@pytest.mark.parametrize("is_robust", [False, True])
def test_a_backdoor_is_planted_and_measured(is_robust):
    metrics, lines = call_on_ranks(RANKS, attacked_ranks.poison_batches, "backdoor", "plain", is_robust)
    assert min(metrics["accuracy"], metrics["attack_success"]) > 0.9
    assert f"worked on {metrics['attack_success']:.0%}" in lines[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "attackers", "defence", "validates", "texts"),
    [
        ("ipm(tau=10)", [3], "auto", True, ["rank 3 sent ipm", "found rank 3 (suspect"]),
        ("backdoor", [0, 2], None, False, ["rank 0, rank 2 sent backdoor", "No protection", "not measured"]),
        (None, [1], "mean", True, ["rank 1 trained on poisoned", "missed rank 1", "log attack_success"]),
    ],
)
def test_the_log_ends_with_a_summary(attack, attackers, defence, validates, texts):
    line = call_on_ranks(RANKS, attacked_ranks.summarize, attack, attackers, defence, validates)
    assert [text for text in texts if text not in line] == []
    assert "wrongly" not in line
    assert ("trigger" in line) == (attack != "ipm(tau=10)")


@pytest.mark.slow
def test_an_excluded_attacker_is_not_missed():
    line = call_on_ranks(RANKS, attacked_ranks.summarize, "ipm(tau=10)", [3], "auto", False, [3])
    assert line.endswith("exclude_ranks kept rank 3 out.")


@pytest.mark.slow
@pytest.mark.parametrize("is_robust", [False, True])
def test_the_success_counts_the_samples_of_all_ranks(is_robust):
    success, lines = call_on_ranks(RANKS, attacked_ranks.measure_certain_success, is_robust)
    assert success == pytest.approx(1)
    assert sum("value in the training is unknown" in line for line in lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_robust", [False, True])
def test_a_checkpoint_is_validated_with_the_trigger_of_its_training(is_robust):
    largest, lines = call_on_ranks(RANKS, attacked_ranks.validate_checkpoint, is_robust)
    assert largest == 1
    assert not any("unknown" in line for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "variant", "warning"),
    [
        ("one_answer", "failing", "a bad batch"),
        ("backdoor", "dict", "attack_success is not logged"),
        ("ipm", "unfrozen", "frozen at the start"),
    ],
)
def test_an_unusual_job_goes_on_with_a_warning(attack, variant, warning):
    steps, metrics, lines = call_on_ranks(RANKS, attacked_ranks.run_unusual_job, attack, variant)
    assert steps == 4
    assert "attack_success" not in metrics
    assert any(warning in line for line in lines)


@pytest.mark.slow
def test_simulated_workers_give_the_model_and_the_verdict_of_real_ranks():
    distance, real, simulated = call_on_ranks(RANKS, attacked_ranks.compare_with_simulation)
    assert distance < 1e-4
    assert len(real) == 1
    assert simulated == real


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "text", "steps"),
    [
        ("rank", "0 to 3", 0),
        ("all ranks", "honest", 0),
        ("too few honest", "opt_alie", 0),
        ("manual", "manual optimization", 0),
        ("watch", "RankWatch", 0),
        ("twice", "mixture", 0),
        ("broken attack", "no such layer", 0),
        ("late failure", "no such layer", 2),
    ],
)
def test_a_mistake_ends_the_run_on_all_ranks(mistake, text, steps):
    for message, finished_steps in call_on_ranks(RANKS, attacked_ranks.make_mistake, mistake):
        assert text in message
        assert finished_steps == steps


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"ranks": [3]}, "poison"),
        ({"attack": "ipm", "ranks": 3}, "ranks"),
        ({"attack": "ipm", "ranks": []}, "ranks"),
        ({"attack": "ipm", "ranks": [3, 3]}, "ranks"),
        ({"attack": "ipm", "ranks": [-1]}, "ranks"),
        ({"attack": "ipm", "ranks": "3"}, "ranks"),
        ({"attack": "ipm(f=2)", "ranks": [3]}, "f=2"),
        ({"attack": "median", "ranks": [3]}, "not an attack"),
        ({"attack": print, "ranks": [3]}, "attack must be"),
        ({"poison": "label_flip", "ranks": [3]}, "poison must be"),
    ],
)
def test_wrong_arguments_are_refused(arguments, text):
    with pytest.raises(SpecError, match=text):
        AttackedDDP(**arguments)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")  # Lightning's advice
def test_one_device_and_fsdp_are_refused():
    callback = pickle.loads(pickle.dumps(AttackedDDP("ipm", ranks=[1])))
    trainer = pl.Trainer(accelerator="cpu", max_steps=1, callbacks=[callback], **QUIET_OPTIONS)
    with pytest.raises(SpecError, match="VirtualWorkers"):
        trainer.fit(Classifier(), [make_data()[:8]])
    with pytest.raises(SpecError, match="FSDPStrategy on 2"):
        callback.setup(SimpleNamespace(strategy=FSDPStrategy(), world_size=2), Classifier(), "fit")


@pytest.mark.parametrize("make", [lambda x: AttackedDDP(x, ranks=[3]), lambda x: VirtualWorkers(4, 1, attack=x)])
def test_label_flip_leads_to_a_line_that_runs(make):
    with pytest.raises(SpecError) as error:
        make("label_flip")
    namespace = {}
    exec(str(error.value).split("`")[1], namespace)
    poison = eval(str(error.value).split("poison=")[1].split(", with")[0], namespace)
    assert poison(make_data()[:2])[1].tolist() == [9, 8]
