"""Aggregators that choose by the server's loss, such as `loss_selection`."""

import asyncio
from copy import deepcopy

import pytest
import torch
from torch import nn

from byzflow.config.build import build_federation, run_rounds
from byzflow.config.config import Config
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import ByzflowError
from byzflow.federation import Adversary, Checkpoint, Federation, LearnerNode, Reports
from byzflow.federation.nodes import AttackNode
from byzflow.learning.learner import Learner
from byzflow.learning.sample_loss import SampleLoss
from tests.federation.linear_learners import make_linear_learners
from tests.federation.remote_runs import (
    compute_simulated_digest,
    free_port,
    make_deployment_from_settings,
    make_star_settings,
    run_star,
)
from tests.federation.stub_nodes import FixedGradientNode
from tests.operators.example_plugins import SelectorWithOwnServerLoss


def make_server_loss():
    learner = make_linear_learners(6)[5].learner
    return lambda vector: learner.loss(learner.batches.x, learner.batches.y, at=vector)


def make_loss_selection_federation(members=None, **options):
    members = members or [AttackNode("sign_flip(scale=3)"), AttackNode("sign_flip(scale=3)"), *make_linear_learners(3)]
    options = {"server_loss": make_server_loss(), "adversary": Adversary([0, 1])} | options
    return Federation(members, "star", "loss_selection", **options)


@pytest.mark.medium
@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_two_attackers_of_five_get_no_weight_without_f(exchange):
    history = make_loss_selection_federation(exchange=exchange).train(8)
    assert history[0].weights[0] == history[0].weights[1] == 0
    assert history[-1].metrics["accuracy"] > 0.8


@pytest.mark.medium
@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_the_function_sees_the_next_model_and_changes_nothing(exchange):
    def make_members():
        torch.manual_seed(0)
        model, x = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout()), torch.randn(90, 4)
        settings = {"momentum": 0.5, "weight_decay": 0.1, "server_lr": 0.7, "server_momentum": 0.5}
        return [LearnerNode(deepcopy(model), (part, part[:, :3].argmax(1)), **settings) for part in x.split(30)]

    def record_model_with_zero_loss(vector):
        models.append(vector)
        return 0 * torch.rand(())

    models, members, reference_nodes = [], make_members(), make_members()
    make_loss_selection_federation(
        members, exchange=exchange, server_loss=record_model_with_zero_loss, adversary=Adversary()
    ).train(3)
    Federation(reference_nodes, "star", "mean", exchange=exchange).train(3)
    torch.testing.assert_close(members[0].state(), reference_nodes[0].state())
    assert any(torch.allclose(model, members[0].get_parameters(), atol=1e-6) for model in models[-9:])


@pytest.mark.medium
def test_a_resumed_run_equals_a_whole_one(tmp_path):
    whole = make_loss_selection_federation()
    whole.train(4)
    make_loss_selection_federation(checkpoint=Checkpoint(tmp_path)).train(2)
    resumed = make_loss_selection_federation(checkpoint=Checkpoint(tmp_path, resume=True))
    assert len(resumed.train(2)) == 4
    assert resumed[2].digest() == whole[2].digest()


def test_settings_that_cannot_work_are_refused_before_the_first_round(tmp_path):
    loss = make_server_loss()
    for build, message in (
        (lambda: make_loss_selection_federation(server_loss=None), "pass server_loss="),
        (lambda: make_loss_selection_federation(server_loss=0.5), "server_loss must be a function"),
        (
            lambda: make_loss_selection_federation([FixedGradientNode([1.0]) for _ in range(5)]),
            "pass server=LearnerNode",
        ),
        (lambda: make_loss_selection_federation(reports=Reports(ledger=tmp_path)), "a ledger cannot store"),
        (lambda: Federation(make_linear_learners(5), "ring", "loss_selection", server_loss=loss), "has no server"),
        (lambda: Federation(make_linear_learners(5), "star", "krum", f=1, server_loss=loss), "remove server_loss"),
    ):
        with pytest.raises(ByzflowError, match=message):
            build()


def test_a_plugins_own_extra_of_this_name_needs_no_function():
    assert Federation(make_linear_learners(3), "star", SelectorWithOwnServerLoss()).train(1)[0].weights[0] == 1


def test_the_loss_of_samples_depends_on_the_model_alone():
    torch.manual_seed(0)
    module, x = nn.Sequential(nn.Linear(4, 3), nn.Dropout(), nn.BatchNorm1d(3)), 50 + torch.randn(200, 4)
    learner = Learner(module, (x, y := x[:, :3].argmax(1)))
    loss, before = SampleLoss(learner), learner.state()
    first = loss(before["vector"])
    assert loss(2 * before["vector"]) != first == loss(before["vector"])
    torch.testing.assert_close(learner.state(), before, rtol=0, atol=0)
    module[1].eval()  # BatchNorm uses the samples' statistics, because the server has no others
    assert first == pytest.approx(nn.functional.cross_entropy(module(x), y).item())


def make_loss_selection_settings(**sections):
    return make_star_settings(
        free_port(), honest=3, byzantine=1, aggregation={"aggregator": "loss_selection"}, **sections
    )


@pytest.mark.medium
@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_a_file_gives_the_same_model_in_one_process_and_in_many(exchange):
    settings = make_loss_selection_settings(data={"server_share": 0.1}, federation={"quorum": 4, "exchange": exchange})
    server, _ = asyncio.run(run_star(settings))
    assert server.history[0].weights[3] == 0
    assert server.history[-1].metrics["accuracy"] > server.history[0].metrics["accuracy"]
    assert server.model.digest() == compute_simulated_digest(settings)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("aggregator", ["loss_selection", "fltrust"])
def test_the_server_follows_a_schedule_of_step_sizes(aggregator):
    settings = {"federation": {"rounds": 3}, "nodes": {"count": 3}, "training": {"milestones": [1]}}
    settings |= {"data": {"server_share": 0.1}, "aggregation": {"aggregator": aggregator}}
    config = convert_to_struct(settings, Config, "the file")

    async def train_federation():
        async with build_federation(config, "star") as federation:
            assert len([report async for report in run_rounds(federation, config)]) == 3
            return federation

    federation = asyncio.run(train_federation())
    assert federation.state.server.digest() == federation[0].digest()


def test_a_file_without_samples_for_the_server_is_an_error():
    with pytest.raises(ByzflowError, match=r"data\.server_share: loss_selection needs"):
        make_deployment_from_settings(make_loss_selection_settings())
    with pytest.raises(ByzflowError, match=r"data\.server_share: 1e-05 of"):
        make_deployment_from_settings(make_loss_selection_settings(data={"server_share": 0.00001}))
    with pytest.raises(ByzflowError, match=r"aggregation\.aggregator: loss_selection.* star"):
        compute_simulated_digest({**make_loss_selection_settings(), "federation": {"topology": "full", "rounds": 1}})
