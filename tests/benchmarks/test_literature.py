"""The literature's scenarios have the settings that they name, and expose the weaknesses of the rule of 0.7."""

from dataclasses import replace

import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch.nn.functional import cross_entropy

from byzflow.benchmark.drawn.attackers import Attacker
from byzflow.benchmark.drawn.cases import (
    NO_ATTACK,
    ONE_TOO_MANY,
    ORACLE,
    PUBLISHED_ATTACKS,
    get_oracle_case,
    list_cases,
)
from byzflow.benchmark.drawn.clients import prepare_clients
from byzflow.benchmark.drawn.faults import LocalTraining
from byzflow.benchmark.drawn.models import compute_outputs
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_task, draw_tasks
from tests.tiers import weekly_case

MOMENTUM_TASK, SAMPLING_TASK, RARE_POSITIVES_TASK, SCANNER_TASK, OWN_CLASSES_TASK = draw_tasks("literature", 3)


def run_and_collect_observations(task, rule, case, validation=False, rounds=2):
    observations = []
    run_cell(replace(task, rounds=rounds), rule, case, validation, lambda *pair: observations.append(pair))
    return observations


def test_the_names_of_version_0_7_keep_their_tasks():
    assert draw_task(3, 10006).scenario == "skewed validation"
    assert MOMENTUM_TASK.name == "3/10007"


def test_a_client_keeps_its_momentum_between_rounds():
    def list_updates(task):
        clients = prepare_clients(task)
        training = LocalTraining(clients, "")
        return [training.train_round(number, clients.first_model[None], [0], []).sent[0] for number in (0, 1)]

    first, second = list_updates(replace(MOMENTUM_TASK, client_momentum=0))
    torch.testing.assert_close(list_updates(MOMENTUM_TASK)[1], 0.09 * first + 0.1 * second)


def test_free_sampling_varies_the_attackers_of_a_round():
    clients = prepare_clients(SAMPLING_TASK)
    assert {len(plan.senders) for plan in clients.plans} == {10}
    assert {len({*plan.senders} & {*clients.faulty}) for plan in clients.plans} >= {0, 1, 2, 3, 4, 5}


def test_rare_positives_are_scored_by_the_auc_and_validated_by_the_unweighted_loss():
    ((receiver, _),) = run_and_collect_observations(RARE_POSITIVES_TASK, "vetted_mean", NO_ATTACK, True, rounds=1)
    clients = receiver.clients
    model = receiver.start + receiver.vectors[0]

    def compute_logits(x):
        return compute_outputs(RARE_POSITIVES_TASK, clients.split_models(model[None]), x[None])[0].T

    assert clients.data.y.float().mean() == pytest.approx(0.05, abs=0.01)
    x, y = clients.data.test
    assert clients.measure_score(model) == pytest.approx(
        100 * roc_auc_score(y, compute_logits(x).diff()[:, 0]), abs=0.01
    )
    x, y = clients.data.validation
    assert y.float().mean() < 0.1
    loss = receiver.aggregator.server_loss(receiver.vectors[0])
    assert loss == pytest.approx(cross_entropy(compute_logits(x), y).item(), rel=1e-4)


def test_the_validation_data_have_the_share_of_the_group():
    covered, lacking = (prepare_clients(replace(SCANNER_TASK, validates_unusual=flag)).data for flag in (True, False))
    assert (covered.validation[0] != lacking.validation[0]).any(1).sum() == 60


def test_only_the_group_has_its_classes():
    data = prepare_clients(OWN_CLASSES_TASK).data
    assert [data.y[own].unique().tolist() for own in data.indices] == 7 * [[*range(3, 10)]] + 3 * [[0, 1, 2]]
    assert data.validation[1].min() == 0
    assert prepare_clients(replace(OWN_CLASSES_TASK, validates_unusual=False)).data.validation[1].min() == 3


@pytest.mark.medium
def test_a_group_without_weight_counts_as_excluded_and_has_its_own_score():
    plain, filtered = (run_cell(replace(OWN_CLASSES_TASK, rounds=20), rule, NO_ATTACK) for rule in ("mean", "dnc(f=3)"))
    assert (plain.false_exclusions, filtered.false_exclusions) == (0, 1)
    assert filtered.unusual_sites < 5 < 50 < filtered.score
    assert plain.unusual_sites > 20


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("case", PUBLISHED_ATTACKS)
def test_no_two_clients_send_the_same_update(case):
    receiver, _ = run_and_collect_observations(MOMENTUM_TASK, "mean", NO_ATTACK)[-1]
    attacks = Attacker(receiver.clients, case).compute_vectors(receiver, receiver.clients.faulty)
    assert len(torch.stack([*receiver.vectors.values(), *attacks.values()]).unique(dim=0)) == 24


def test_one_client_too_many_keeps_f_and_a_minority():
    receiver, _ = run_and_collect_observations(SCANNER_TASK, "dnc", ONE_TOO_MANY)[0]
    assert (receiver.aggregator.receiver.f, len(receiver.clients.faulty)) == (2, 3)
    assert len(run_and_collect_observations(SCANNER_TASK, "mean", get_oracle_case(ONE_TOO_MANY))[0][0].vectors) == 7
    assert [ONE_TOO_MANY in list_cases(task) for task in (SCANNER_TASK, SAMPLING_TASK, RARE_POSITIVES_TASK)] == [
        True,
        False,
        False,
    ]


def test_without_f_the_asked_clients_set_it_and_dropouts_do_not():
    rounds = run_and_collect_observations(
        replace(SCANNER_TASK, join_round=1, dropout=0.9), "auto", NO_ATTACK, WITHOUT_F
    )
    for (receiver, outcome), f in zip(rounds, (3, 4), strict=True):
        assert f"f={f}" in outcome.operator
        assert outcome.votes == 2 * f + 1 - len(receiver.vectors) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "task", [weekly_case(SCANNER_TASK), draw_task(2027, 0)]
)  # in the second, the validation loss overflows
def test_one_client_too_many_destroys_the_model(task):
    assert run_cell(task, "vetted_mean", ONE_TOO_MANY, True).score < 30


@pytest.mark.weekly
@pytest.mark.slow
def test_poisoned_fl_destroys_the_mean_of_a_long_run():
    assert (
        run_cell(SAMPLING_TASK, "mean", "noisy poisoned_fl").score
        < 30
        < 90
        < run_cell(SAMPLING_TASK, "mean", ORACLE).score
    )


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("task", [MOMENTUM_TASK, draw_tasks("gossip", 3)[-1]], ids=["server", "gossip"])
@pytest.mark.parametrize(("case", "z"), [("noisy alie", 1.5), ("noisy mirrored alie", -1.5)])
def test_published_attacks_have_both_signs(task, case, z):
    assert task.steps == 1
    assert case in list_cases(task)
    receiver, _ = run_and_collect_observations(task, "mean", NO_ATTACK)[-1]
    attacks = Attacker(receiver.clients, case).compute_vectors(receiver, receiver.clients.faulty)
    honest = torch.stack([vector for sender, vector in receiver.vectors.items() if sender not in attacks])
    shift = next(iter(attacks.values())) - honest.mean(0)
    assert shift.sum() / honest.std(0).sum() == pytest.approx(z, abs=0.05)
