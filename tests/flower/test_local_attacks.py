"""Attacks that need the model, in Flower, beside clients that know nothing of them."""

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import nn
from torch.nn import functional

import byzflow
from byzflow.aggregation.state import decode_state, encode_state
from byzflow.errors import SpecError
from byzflow_flower import AttackedGrid, LocalGrid, mods
from tests.flower import federation

X = torch.randn(12, 5, generator=torch.Generator().manual_seed(0))
Y = torch.arange(12) % 3


def make_network():
    """Return a model with statistics, and with arrays that start alike."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.LayerNorm(4), nn.Linear(4, 3))


def make_app(loss=functional.cross_entropy, mod=None):
    app, network = ClientApp(), make_network()

    @app.train(mods=[mod] if mod else None)
    def handle_train(message, context):
        network.load_state_dict(message.content.pop("arrays").to_torch_state_dict())
        for _ in range(2):
            gradients = torch.autograd.grad(loss(network(X), Y), list(network.parameters()))
            for parameter, gradient in zip(network.parameters(), gradients, strict=True):
                parameter.data -= 0.1 * gradient
        content = {"arrays": ArrayRecord(network.state_dict()), "metrics": MetricRecord({"num-examples": 12})}
        return Message(RecordDict(content), reply_to=message)

    return app


def make_grid(app):
    return LocalGrid({1: app, 2: app})


def collect_train_replies(grid, state=None):
    content = RecordDict({"arrays": ArrayRecord(state or make_network().state_dict()), "config": ConfigRecord()})
    return grid.send_and_receive([Message(content, node, "train") for node in (1, 2)])


def read_update(reply):
    state = reply.content["arrays"].to_torch_state_dict()
    return torch.cat([(state[name] - start.detach()).flatten() for name, start in make_network().named_parameters()])


def run_attack_via_grid(attack, **options):
    return collect_train_replies(AttackedGrid(make_grid(make_app(**options)), attack, f=1))


def run_attack_via_reply_filter(attack, **options):
    grid = make_grid(make_app(**options))
    return collect_train_replies(AttackedGrid(grid, attack, nodes=lambda reply: reply.metadata.src_node_id == 1))


def run_attack_via_mod(attack, **options):
    return collect_train_replies(make_grid(make_app(mod=mods.byzantine(mods.send(attack), f=1), **options)))


LOSSES = {
    "cross_entropy": nn.CrossEntropyLoss(),
    "nll": lambda scores, y: functional.nll_loss(scores.log_softmax(1), y),
    "probabilities": lambda scores, y: functional.cross_entropy(scores, functional.one_hot(y, 3).float()),
    "padding": lambda scores, y: functional.cross_entropy(scores, y.where(torch.arange(12) < 8, -1), ignore_index=-1),
    "binary": lambda scores, y: functional.binary_cross_entropy_with_logits(scores[:, 0], (y == 1).float()),
}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("host", [run_attack_via_grid, run_attack_via_reply_filter, run_attack_via_mod])
@pytest.mark.parametrize("loss", LOSSES)
def test_one_answer_is_the_gradient_at_the_received_model(host, loss):
    attacker, honest = host("one_answer(target=1)", loss=LOSSES[loss])
    network = make_network()
    gradients = torch.autograd.grad(LOSSES[loss](network(X), torch.ones_like(Y)), list(network.parameters()))
    descent = -torch.cat([gradient.flatten() for gradient in gradients])
    torch.testing.assert_close(read_update(attacker), descent * read_update(honest).norm() / descent.norm())
    statistics = (reply.content["arrays"]["1.running_var"].numpy() for reply in (attacker, honest))
    np.testing.assert_array_equal(*statistics)


@pytest.mark.parametrize("host", [run_attack_via_grid, run_attack_via_mod])
def test_small_arrays_pushes_against_the_received_model(host):
    attacker, honest = map(read_update, host("small_arrays(max_size=12)"))
    model = torch.cat([parameter.detach().flatten() for parameter in make_network().parameters()])
    torch.testing.assert_close(attacker[:20], honest[:20])
    torch.testing.assert_close(attacker[20:], -model[20:] * honest.norm() / model[20:].norm())


@pytest.mark.medium
@pytest.mark.parametrize("host", ["grid", "resumed grid", "mod"])
def test_covert_push_remembers_the_earlier_rounds_of_its_client(host):
    names = [name for name, _ in make_network().named_parameters()]
    honest_grid = make_grid(make_app())
    grid = AttackedGrid(honest_grid, "covert_push", f=1)
    if host == "mod":
        grid = make_grid(make_app(mod=mods.byzantine(mods.send("covert_push"), f=1)))
    model, state = make_network().state_dict(), {}
    for _ in range(3):
        sent, trained = (reply.content["arrays"].to_torch_state_dict() for reply in collect_train_replies(grid, model))
        own = [{name: trained[name] - model[name] for name in names}]
        received = {name: model[name] for name in names}
        expected = byzflow.parse("covert_push", f=1).explain(own, own=own, received=received, **state)
        torch.testing.assert_close({name: sent[name] - model[name] for name in names}, expected.value[0])
        model, state = trained, expected.state
        if host == "resumed grid":
            saved = decode_state(*encode_state(grid._get_attack_state()))
            grid = AttackedGrid(honest_grid, "covert_push", f=1)
            grid._set_attack_state(saved)


@pytest.mark.parametrize(
    ("attack", "loss", "message"),
    [
        ("one_answer", lambda scores, y: (scores[:, 0] - y).square().mean(), "no cross-entropy"),
        ("one_answer(target=3)", functional.cross_entropy, "classes 0 to 2"),
        (
            "one_answer",
            lambda scores, y: scores.square().mean() + functional.cross_entropy(nn.Linear(5, 3)(X), y),
            "does not use the array '0.weight'",
        ),
    ],
)
def test_without_the_gradient_no_weaker_attack_runs(attack, loss, message):
    with pytest.raises(SpecError, match=message):
        run_attack_via_grid(attack, loss=loss)
    attacker, _ = run_attack_via_mod(attack, loss=loss)
    assert message in attacker.error.reason


def test_a_grid_with_clients_elsewhere_names_the_mod():
    with pytest.raises(SpecError, match=r"send\('one_answer'\)"):
        AttackedGrid(object(), "one_answer", f=1)
    with pytest.raises(SpecError, match="remove received="):
        AttackedGrid(federation.make_grid(), "small_arrays", f=1, received={})
