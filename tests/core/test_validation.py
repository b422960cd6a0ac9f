"""Validation accuses only for a harm that matters, and notices a function that is no loss."""

from dataclasses import replace
from decimal import Decimal
from functools import wraps

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.validation.server_loss import LossCheck
from byzflow.benchmark.drawn.cases import NO_ATTACK
from byzflow.benchmark.drawn.clients import prepare_clients
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_task
from byzflow.errors import ArgumentError
from tests.tiers import weekly_case

OTHER_INPUTS, PAST_CONVERGENCE, FINE_TUNING, SKEWED = 10000, 10004, 10005, 10006


class QuadraticTraining:
    """Clients pull a model to targets near a common one. From `onset` on, client 0 reverses a part of its update."""

    def __init__(self, rule="auto", change=lambda loss: loss, n=7, f=1, onset=None, dtype=torch.float32, **options):
        generator = torch.Generator().manual_seed(0)
        self.truth = torch.randn(60, generator=generator)
        self.targets = self.truth + 0.2 * torch.randn(n, 60, generator=generator)
        self.validation = self.truth + 0.2 * torch.randn(60, generator=generator)
        self.model = torch.zeros(60, dtype=dtype)
        self.change, self.onset, self.round, self.calls = change, onset, 0, []
        self.server = byzflow.RobustServer(rule, f, server_loss=self.compute_loss, **options)

    def compute_loss(self, update):
        self.calls[-1].append(update.clone())
        return self.change((self.model + update - self.validation.to(update)).square().mean())

    def train_rounds(self, rounds):
        for _ in range(rounds):
            self.calls.append([])
            updates = (0.2 * (self.targets - self.model)).to(self.model)
            if self.onset is not None and self.round >= self.onset:
                updates[0, :40] = -0.2 * self.truth[:40]
            self.model = self.model + self.server.aggregate(dict(enumerate(updates)), start=0).value
            self.round += 1
        return byzflow.make_verdict(self.server)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "index"), [weekly_case(2, PAST_CONVERGENCE), (6, FINE_TUNING)])
def test_a_slow_training_has_no_suspect(seed, index):
    assert run_cell(draw_task(seed, index), "auto", NO_ATTACK, True).false_alarms == 0


@pytest.mark.slow
def test_a_harmless_site_with_other_inputs_is_served():
    mean, auto = (run_cell(draw_task(1, OTHER_INPUTS), rule, NO_ATTACK, rule == "auto") for rule in ("mean", "auto"))
    assert auto.worst_site > mean.worst_site - 10


@pytest.mark.slow
def test_an_attacker_cannot_use_the_allowance_to_stall_a_non_iid_task():
    assert run_cell(draw_task(4, 9), "auto", "outside the sample", True).score > 40


@pytest.mark.medium
def test_the_scenarios_have_the_data_that_they_name():
    tuned = prepare_clients(draw_task(1, FINE_TUNING))
    assert tuned.measure_score(tuned.first_model) > 85
    assert np.concatenate(tuned.data.indices).min() == 400
    task = draw_task(1, SKEWED)
    skewed, even = (prepare_clients(replace(task, has_skewed_validation=flag)) for flag in (True, False))
    assert skewed.data.validation[1].bincount().max() > 1.5 * even.data.validation[1].bincount().max()
    counts = skewed.validators_samples[1][:100].unique(return_counts=True)[1]
    assert counts.max() - counts.min() <= 1


@pytest.mark.sweep(quick=0, ci=4)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize(
    "change",
    [lambda loss: loss, lambda loss: loss - 0.05, lambda loss: loss - 2, lambda loss: (loss - 0.1).relu()],
    ids=["positive", "near zero", "negative", "zero"],
)
def test_any_true_loss_accuses_the_attacker_alone(change, dtype, caplog):
    assert QuadraticTraining(change=change, dtype=dtype).train_rounds(40).suspects == []
    assert QuadraticTraining(change=change, dtype=dtype, onset=0).train_rounds(10).suspects == ["node 0"]
    assert "server_loss" not in caplog.text.replace("server_loss has only the digits", "")
    assert ("only the digits" in caplog.text) == (dtype != torch.float32)


@pytest.mark.medium
def test_a_fault_after_convergence_is_stopped():
    training = QuadraticTraining(onset=30)
    assert training.train_rounds(50).suspects == ["node 0"]
    assert (training.model - training.truth).square().mean() < 0.02


def test_a_suspect_has_the_size_of_its_harm_and_trust_is_not_the_first_step():
    verdict = QuadraticTraining(onset=0).train_rounds(4)
    assert "% on average" in verdict.findings[0].evidence
    assert "trusted_nodes" not in verdict.advice


@pytest.mark.medium
def test_a_resume_changes_nothing():
    whole, resumed = QuadraticTraining(onset=8), QuadraticTraining(onset=8)
    for _ in range(20):
        state = resumed.server.state_dict()
        resumed.server = byzflow.RobustServer(f=1, server_loss=resumed.compute_loss)
        resumed.server.load_state_dict(state)
        assert whole.train_rounds(1).suspects == resumed.train_rounds(1).suspects
    assert torch.equal(whole.model, resumed.model)


def test_loss_selection_keeps_its_calls_and_passes_no_damaged_model():
    training = QuadraticTraining("loss_selection", n=30, f=12)
    training.train_rounds(1)
    assert len(training.calls[0]) <= 90
    assert torch.stack(training.calls[0]).abs().max() < 1


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("change", "cause"), [(lambda loss: (-loss).exp(), "accuracy"), (lambda _: 0.7, "load the")])
def test_a_wrong_function_is_reported_once_and_accuses_nobody(change, cause, caplog, tmp_path):
    verdict = QuadraticTraining(change=change, audit_file=tmp_path / "audit.jsonl").train_rounds(12)
    assert caplog.text.count(cause) == 1
    assert cause in verdict.training["validation"]
    assert not [finding for finding in verdict.findings if "validation loss" in finding.evidence]
    assert byzflow.make_verdict(tmp_path / "audit.jsonl") == verdict


def test_a_late_warning_withdraws_earlier_accusations():
    training = QuadraticTraining(onset=0)
    assert "validation loss" in training.train_rounds(6).findings[0].evidence
    receiver = training.server._receiver
    receiver.load_state_dict(receiver.state_dict() | {"loss_check": LossCheck().state_dict()})  # as in a resumed run
    training.change = lambda loss: -loss
    verdict = training.train_rounds(6)
    assert "validation" in verdict.training
    assert not [finding for finding in verdict.findings if "validation loss" in finding.evidence]


@pytest.mark.parametrize("refuse", [lambda: float("nan"), lambda: float("-inf"), lambda: 1 / 0])
def test_a_function_may_refuse_a_damaged_model(refuse):
    assert not QuadraticTraining(change=lambda loss: loss if loss < 2 else refuse()).train_rounds(6).training


@pytest.mark.parametrize("f", [1, 6, 12])
def test_a_round_has_at_most_30_calls_and_ends_with_an_intact_model(f):
    training = QuadraticTraining(change=lambda loss: -loss, n=30, f=f)
    training.train_rounds(3)
    for calls in training.calls:
        assert len(calls) <= 30
        assert calls[-1].abs().max() < 0.7 < torch.stack(calls).abs().max()


def test_a_true_loss_sees_only_a_mild_damage_in_two_rounds():
    training = QuadraticTraining()
    training.train_rounds(10)
    reversed_steps = [[step for step in calls if step @ training.truth < 0] for calls in training.calls]
    assert [bool(steps) for steps in reversed_steps] == [True] * 2 + [False] * 8
    assert max(step.norm() for steps in reversed_steps for step in steps) < 0.5 * training.truth.norm()


def test_the_damage_starts_from_a_nonzero_update_and_does_not_grow_in_a_warm_up():
    check, steps = LossCheck(), []
    operator = byzflow.parse("vetted_mean", f=1)
    for size in 1e-5, 1e-4, 0.1, 0.1, 0.1:
        loss = check.wrap_loss(lambda step: steps.append(step.item()) or (step - 1) ** 2, operator)
        assert loss(np.zeros(1)) == 1
        assert loss(np.full(1, size)) == (size - 1) ** 2
    assert min(steps) == -0.1
    assert not check.warning


@pytest.mark.parametrize(("jitter", "warnings"), [(1e-6, 0), (0.03, 1)])
def test_a_loss_that_differs_for_one_model_is_reported(jitter, warnings, caplog):
    generator = np.random.default_rng(0)
    verdict = QuadraticTraining(change=lambda loss: loss * generator.normal(1, jitter)).train_rounds(4)
    assert caplog.text.count("the same model") == str(verdict.training).count("the same model") == warnings


class ScalarWithoutItemMethod:
    """Has no `item`, like a tensor of TensorFlow."""

    shape = (1,)

    def __init__(self, value):
        self.value = value

    def __array__(self, dtype=None, copy=None):
        return np.array([self.value])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kind", [ScalarWithoutItemMethod, Decimal, np.longdouble])
def test_any_scalar_is_a_loss(kind):
    plain, other = QuadraticTraining(onset=0), QuadraticTraining(onset=0, change=lambda loss: kind(loss.item()))
    assert plain.train_rounds(4) == other.train_rounds(4)
    assert (
        "accuracy" in QuadraticTraining(change=lambda loss: kind(-loss.item())).train_rounds(3).training["validation"]
    )


def test_mistakes_in_the_arguments_end_the_run_at_once():
    def evaluate_like_flower(server_round, arrays):
        return 0.0

    for function in evaluate_like_flower, torch.no_grad()(evaluate_like_flower):
        with pytest.raises(ArgumentError, match="evaluate_fn"):
            byzflow.RobustServer(f=1, server_loss=function)
    byzflow.RobustServer(f=1, server_loss=lambda model, data=None: 0.0)
    byzflow.RobustServer(f=1, server_loss=wraps(evaluate_like_flower)(lambda *args: evaluate_like_flower(0, *args)))


@pytest.mark.parametrize("has_ledger", [False, True])
def test_a_ledger_says_that_it_turns_validation_off(has_ledger, tmp_path, caplog):
    from byzflow.config.build import resolve_config
    from byzflow.config.config import load

    lines = ["nodes.count = 5", "data.server_share = 0.2", 'aggregation = {aggregator = "auto", f = 1}']
    (tmp_path / "run.toml").write_text("\n".join([*lines, 'federation.ledger = "ledger"'] if has_ledger else lines))
    assert resolve_config(load(tmp_path / "run.toml"), "star").aggregator.needs_server_loss != has_ledger
    assert ("data.server_share, because federation.ledger" in caplog.text) == has_ledger
