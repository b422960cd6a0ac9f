"""`RobustServer` with validation data and without f."""

import re

import numpy as np
import pytest
import torch

import byzflow
from byzflow.benchmark.drawn.cases import NO_ATTACK, get_oracle_case
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_task
from byzflow.errors import RowsError, SpecError
from tests.reference.trainings import LinearFederation, TrainingSetup
from tests.released.releases import FOLDER
from tests.tiers import weekly_case

STATE_OF_0_7 = FOLDER / "0.7.0/meanings/stored_server/server.pt"


class ValidatedTraining:
    def __init__(self, fault="", faulty=0, dtype=torch.float32, spec="auto", **settings):
        self.clients = LinearFederation(TrainingSetup(**{"n": 10, "alpha": 100.0, "batch_size": 64} | settings))
        self.faults = [fault] * faulty + [""] * (self.clients.training.n - faulty)
        self.dtype, self.calls = dtype, 0
        self.server = byzflow.RobustServer(spec, server_loss=self.compute_loss)

    def compute_loss(self, model):
        self.calls += 1
        return self.clients.compute_loss(model.double().numpy() - self.clients.model)

    def train_rounds(self, rounds, change=lambda updates: None):
        for _ in range(rounds):
            self.calls = 0
            updates = np.array([np.concatenate(self.clients.train_client(*pair)) for pair in enumerate(self.faults)])
            change(updates)
            models = torch.tensor(self.clients.model + updates, dtype=self.dtype)
            start = torch.tensor(self.clients.model, dtype=self.dtype)
            outcome = self.server.aggregate(dict(enumerate(models)), start=start)
            self.clients.model = outcome.value.double().numpy()
        return outcome


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_four_broken_clients_of_ten_are_named_and_cost_little(dtype):
    healthy, broken = ValidatedTraining(dtype=dtype), ValidatedTraining("sign", 4, dtype)
    assert not healthy.train_rounds(10).suspects
    assert healthy.calls <= 15
    assert list(broken.train_rounds(10).suspects) == [0, 1, 2, 3]
    assert broken.clients.compute_loss(0) < 1.1 * healthy.clients.compute_loss(0)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("attackers", [2, 4])
def test_a_group_loses_its_weight_and_is_not_accused(attackers):
    training = ValidatedTraining(lr=0.05)

    def forge_group_updates(updates):
        honest = updates[attackers:]
        noise = training.clients.random.normal(0, 0.3, updates[:attackers].shape)
        updates[:attackers] = 0.8 * honest.mean(0) + honest.std(0) * (1.5 + noise)  # it neither helps nor harms

    outcome = training.train_rounds(8, forge_group_updates)
    assert [sender for sender, weight in outcome.weights.items() if not weight] == list(range(attackers))
    assert "group" in outcome.excluded[0]
    assert not outcome.suspects


def test_an_opposed_client_stays_out_once_its_harm_is_within_the_allowance():
    random = np.random.default_rng(0)
    losses = [10.0]
    server = byzflow.RobustServer(server_loss=lambda step: losses[-1] - 0.01 * step.mean())
    for _ in range(12):
        updates = random.normal(1, 0.5, (5, 50))
        updates[0] *= -1
        outcome = server.aggregate(dict(enumerate(updates)), start=0)
        losses.append(1.0)
    assert outcome.weights[0] == 0
    assert list(outcome.suspects) == [0]


def test_a_loss_with_other_class_shares_is_reported(caplog):
    training = ValidatedTraining(has_other_objective=True, start=1.0, lr=1.0, batch_size=400)
    training.train_rounds(7)
    assert "objective" in byzflow.make_verdict(training.server).training["validation"]
    assert caplog.text.count("objective") == 1


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("absent", [0, 3])
@pytest.mark.parametrize("attackers", [1, 2, 4])
def test_the_bound_with_f_follows_the_actual_attackers_even_if_the_loss_favours_them(attackers, absent):
    random = np.random.default_rng(attackers)
    server = byzflow.RobustServer(f=4, server_loss=lambda step: 100 - step[:20].sum() + abs(step[20:]).sum())
    for scale in 1, 2, 10, 10, 10, 1e30:
        updates = np.zeros((10, 40))
        updates[:attackers, :20] = scale * random.uniform(1, 2, (attackers, 20))
        updates[attackers:, 20:] = random.normal(1, 0.1, (10 - attackers, 20))
        value = server.aggregate(dict(enumerate(updates)) | dict.fromkeys(range(10 - absent, 10)), start=0).value
        n = max(10 - absent, 9)
        for order in 1, 2, np.inf:
            largest = np.linalg.norm(updates[attackers : 10 - absent], order, axis=1).max()
            assert np.linalg.norm(value[:20], order) <= 1.5 * largest * attackers / (n - 4) * (1 + 1e-9)


def test_a_round_with_at_most_f_replies_changes_neither_model_nor_evidence():
    training = ValidatedTraining("sign", 2, spec="vetted_mean")
    before = training.train_rounds(3)
    start = torch.tensor(training.clients.model, dtype=torch.float32)
    outcome = training.server.aggregate(dict.fromkeys(range(10)) | dict.fromkeys(range(4), start + 1), start=start)
    assert torch.equal(outcome.value, start)
    assert outcome.excluded == before.excluded != {}
    assert training.server._receiver.state["harm_score"][3] < 0


def test_f_follows_the_asked_senders_and_the_log_says_so(caplog):
    caplog.set_level("INFO", "byzflow")
    server = byzflow.RobustServer(server_loss=lambda step: (step - 1).square().sum())
    for asked, replies in (10, 10), (10, 6), (5, 5):
        server.aggregate(dict.fromkeys(range(asked)) | dict.fromkeys(range(replies), torch.ones(3)), start=0)
    lines = [line for line in caplog.messages if "any minority" in line]
    assert [line.partition("up to ")[2][:9] for line in lines] == ["f=4 of 10", "f=2 of 5 "]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("spec", ["auto", "vetted_mean", "vetted_mean(stretch=true)"])
def test_a_resume_changes_nothing(spec):
    whole, resumed = ValidatedTraining("push", 4, spec=spec), ValidatedTraining("push", 4, spec=spec)
    for _ in range(5):
        state = resumed.server.state_dict()
        resumed.server = byzflow.RobustServer(spec, server_loss=resumed.compute_loss)
        resumed.server.load_state_dict(state)
        assert whole.train_rounds(1).weights == resumed.train_rounds(1).weights


def test_a_run_of_0_7_takes_todays_rule_and_tolerates_any_minority(caplog):
    caplog.set_level("INFO", "byzflow")
    server = byzflow.RobustServer(server_loss=lambda step: step.square().sum())
    server.load_state_dict(torch.load(STATE_OF_0_7, weights_only=True))
    assert re.search("used validated_mean.* continues with vetted_mean", caplog.messages[-1])
    updates = dict.fromkeys(range(9), torch.ones(2)) | dict.fromkeys(range(4), torch.full((2,), 1e6))
    assert server.aggregate(updates, start=0).value.max() <= 1.5
    assert "f=4 of 9" in caplog.text


def test_mistakes_are_refused():
    with pytest.raises(SpecError, match="needs f"):
        byzflow.RobustServer("nnm(f=2) | auto", server_loss=torch.sum)
    server = byzflow.RobustServer(server_loss=torch.sum, sizes=dict.fromkeys("abc", 1))
    with pytest.raises(RowsError, match=r"needs 3.*got 2"):
        server.aggregate(dict.fromkeys("ab", torch.ones(2)), start=0)


@pytest.mark.slow
def test_a_healthy_client_that_learns_slowly_is_not_accused():
    assert run_cell(draw_task(5, 8), "auto", NO_ATTACK, WITHOUT_F).false_alarms == 0


@pytest.mark.parametrize(
    ("spec", "length", "is_excluded"), [("auto", 1, True), ("auto", 0.1, False), ("vetted_mean", 1, False)]
)
def test_an_update_of_usual_norm_must_lower_the_loss(spec, length, is_excluded):
    server = byzflow.RobustServer(spec, f=1, server_loss=lambda step: 10 - step[:10].mean())
    for updates in np.random.default_rng(0).normal(1, 0.3, (6, 5, 200)):
        updates[0] *= length
        updates[0, :10] = 0.1
        outcome = server.aggregate(dict(enumerate(updates)), start=0)
    assert (0 in outcome.excluded) == is_excluded


@pytest.mark.slow
def test_healthy_clients_with_momentum_are_not_accused():
    assert run_cell(draw_task(81231, 10007), "auto", NO_ATTACK, WITHOUT_F).false_alarms == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("index", "case"), [(10007, "noisy min_max"), weekly_case(10007, NO_ATTACK), weekly_case(10011, NO_ATTACK)]
)
def test_the_literatures_settings_stay_near_the_oracle(index, case):
    task = draw_task(52654, index)  # its steps overshoot, which a group can slow
    assert run_cell(task, "auto", case, WITHOUT_F).score > run_cell(task, "mean", get_oracle_case(case)).score - 6
