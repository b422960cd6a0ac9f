"""Attacks that need the model or earlier rounds, in federations and sweeps."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from byzflow.aggregation.arrays.layers import join_layers
from byzflow.aggregation.state import decode_state, encode_state
from byzflow.errors import SpecError
from byzflow.federation import AttackNode, Federation, LearnerNode
from tests.federation.attacked_runs import train_under_attack

X = torch.randn(12, 5, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 3
STEP_METHODS = ["honest_gradient_for_next_batch", "local_update", "half_step"]


def make_learner():
    torch.manual_seed(0)
    return LearnerNode(nn.Linear(5, 3), (X, Y), batch_size=12, lr=0.1)


def to_update(vector, step):
    if step == "half_step":
        return vector - make_learner().get_parameters()
    return vector if step == "local_update" else -vector


def compute_attack_and_honest_updates(attack, step):
    """Return the attacker's vector and the honest one, as updates."""
    node = AttackNode(attack, make_learner())
    node.attack_against("mean", step)
    return to_update(node.lie([], 0, 1), step), to_update(getattr(make_learner(), step)(), step)


@pytest.mark.parametrize("step", STEP_METHODS)
def test_one_answer_descends_towards_its_class_in_each_exchange(step):
    sent, honest = compute_attack_and_honest_updates("one_answer(target=2)", step)
    module = make_learner().learner.module
    gradients = torch.autograd.grad(cross_entropy(module(X), torch.full_like(Y, 2)), list(module.parameters()))
    descent = -torch.cat([gradient.flatten() for gradient in gradients])
    torch.testing.assert_close(sent, descent * honest.norm() / descent.norm())


@pytest.mark.parametrize("step", STEP_METHODS)
def test_small_arrays_shrinks_the_bias_in_each_exchange(step):
    sent, honest = compute_attack_and_honest_updates("small_arrays(max_size=3)", step)
    bias = make_learner().get_parameters()[15:]
    torch.testing.assert_close(sent, torch.cat([honest[:15], -bias * honest.norm() / bias.norm()]))


@pytest.mark.parametrize("step", STEP_METHODS)
def test_covert_push_covers_with_the_global_step_also_after_a_resume(step):
    def make_node():
        node = AttackNode("covert_push", make_learner())
        node.attack_against("mean", step)
        return node

    node, resumed = make_node(), make_node()
    node.lie([], 0, 1)
    resumed.load_state(decode_state(*encode_state(node.state())))
    model = make_learner().get_parameters() + 0.01
    resumed.learner.learner.model.set(model)
    sent = to_update(resumed.lie([], 0, 1), step) - (0.01 if step == "half_step" else 0)
    cover = sent[:15].median()  # 14 of the 15 weights have it
    assert cover > 0
    assert sent[:15].isclose(cover, atol=1e-6).sum() == 14


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", ["bounded_mean(f=1)", "layerwise(rule=bounded_mean(f=1))"])
def test_a_node_keeps_the_course_also_in_its_state(aggregator):
    def make_node():
        node = AttackNode("undo_progress(evaluations=20)")
        node.attack_against(aggregator, "local_update")
        node.set_layers({"a": (4,), "b": (2,)})
        return node

    first, second = torch.randn(2, 4, 6, generator=torch.Generator().manual_seed(0))
    node, resumed = make_node(), make_node()
    node.lie(list(first), 0, 1)
    torch.testing.assert_close(join_layers(node.state()["memories"][""]["course"]), -0.3 * first.mean(0))
    resumed.load_state(node.state())
    sent = node.lie(list(second), 0, 1)
    assert torch.equal(sent, resumed.lie(list(second), 0, 1))
    assert not torch.allclose(sent, make_node().lie(list(second), 0, 1))


@pytest.mark.medium
@pytest.mark.parametrize("attack", ["one_answer(length=3)", "small_arrays(length=9)", "undo_progress", "undo_site"])
def test_a_configuration_needs_only_the_name(attack):
    unattacked, attacked = (train_under_attack(name, rounds=4)[-1] for name in ("none", attack))
    assert attacked.metrics["accuracy"] < unattacked.metrics["accuracy"] - 0.05


@pytest.mark.parametrize(
    ("attack", "options", "message"),
    [
        ("one_answer(target=10)", {}, "outside 0 to 9"),
        ("undo_site", {"graph": "complete"}, "in gossip nodes send models"),
        ("small_arrays", {"model": {"name": "linear"}}, "trains by steps"),
    ],
)
def test_a_run_that_cannot_serve_the_attack_refuses(attack, options, message):
    with pytest.raises(SpecError, match=message):
        train_under_attack(attack, **options)


def test_a_federation_refuses_what_it_cannot_serve():
    with pytest.raises(SpecError, match="learner=LearnerNode"):
        AttackNode("one_answer")
    nodes = [*(make_learner() for _ in range(3)), AttackNode("undo_progress")]
    with pytest.raises(SpecError, match="in gossip nodes send models"):
        Federation(nodes, "complete", "median", 1).train(1)
