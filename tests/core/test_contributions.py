"""`RobustServer(contributions=True)`: the sums against plain NumPy, tracing, removal, states and refusals."""

import io
import json
import pickle
import subprocess
import sys

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation import contributions as sums_module
from byzflow.aggregation.contributions import SHARED
from byzflow.contributions import _choose_named
from byzflow.engine.passes.with_c import kernels
from byzflow.errors import ArgumentError, CheckpointError, DataError, ModelError, SpecError
from byzflow.operators import StateReport
from byzflow.passes import ClippedSum

CLIENTS, GUILTY, FEATURES = 7, 4, 12


def read_sums(server):
    sums = server._receiver.sums
    places = sums.locate_arrays()
    return {
        client: {name: total[place].reshape(sums.shapes[name]) for name, place in places.items()}
        for client, total in sums.by_client.items()
    }


def make_model(dtype=torch.float32):
    return {name: torch.randn(shape).to(dtype) for name, shape in {"w": (20, 30), "frozen": (40,), "b": (7,)}.items()}


def make_models(model, clients=range(CLIENTS), trained=("w", "b")):
    return {c: model | {k: model[k] + 0.1 + 0.1 * torch.randn_like(model[k]) for k in trained} for c in clients}


def train(server, model, rounds=3, **options):
    for _ in range(rounds):
        model = server.aggregate(make_models(model, **options), start=model).value
    return model


def assert_sums_add_up(server, first, last, atol=1e-5):
    sums = read_sums(server).values()
    for name in server._receiver.sums.shapes:
        net = (last[name].double() - first[name].double()).numpy()
        np.testing.assert_allclose(sum(total[name] for total in sums), net, atol=atol)


@pytest.fixture(params=["compiled", "fallback"])
def any_kernels(request, monkeypatch):
    if request.param == "fallback":
        monkeypatch.setattr(kernels, "load_library", lambda: None)


@pytest.mark.parametrize("aggregator", ["auto", "direction_filter | auto", "mean", "krum", "arc | caf"])
def test_each_client_gets_the_part_of_the_step_that_it_sent(aggregator):
    server = byzflow.RobustServer(aggregator, f=0 if aggregator == "mean" else 1, contributions=True)
    first = make_model()
    models = make_models(first)
    models[0]["b"][0] = torch.nan
    models[1]["w"] = first["w"] - 30 * (models[1]["w"] - first["w"])
    models[2]["w"][0, 0] += 50
    models[3] = None
    outcome = server.aggregate(models, start=first)
    sums = read_sums(server)
    assert list(sums) == [1, 2, 4, 5, 6]
    assert list(sums[1]) == ["w", "b"]
    assert_sums_add_up(server, first, outcome.value)
    for client, total in sums.items():
        update = {name: (models[client][name] - first[name]).double().numpy() for name in total}
        assert (total["w"] * update["w"] >= 0).all()
        weight = sum((total[k] * update[k]).sum() for k in total) / sum((x**2).sum() for x in update.values())
        assert weight == pytest.approx(outcome.weights[client], abs=1e-6)


def test_an_update_is_booked_after_its_clipping(any_kernels):
    class Clip(byzflow.ScreenedMixing):
        name = "clip"

        def weights(self, arrays):
            return ClippedSum(scales, 0.1, weights)

    scales, weights = np.random.rand(3, CLIENTS), np.random.rand(CLIENTS)
    server, model = byzflow.RobustServer(Clip(), f=0, contributions=True), make_model()
    models = make_models(model)
    for _ in range(2):
        server.aggregate(models, start=model)
    for client, total in read_sums(server).items():
        for index, name in ((0, "w"), (2, "b")):
            update = (models[client][name] - model[name]).numpy()
            assert total[name].dtype == np.float32
            expected = 2 * weights[client] * np.clip(scales[index, client] * update, -0.1, 0.1)
            np.testing.assert_allclose(total[name], expected, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_other_dtypes_are_booked_and_kept(dtype, any_kernels):
    server, first = byzflow.RobustServer(contributions=True), make_model(dtype)
    last = train(server, first, rounds=2)
    assert_sums_add_up(server, first, last, atol=max(1e-5, 8 * torch.finfo(dtype).eps))
    assert {array.dtype for array in server.contributions.remove(last, [0]).values()} == {dtype}


def test_strided_arrays_padded_rounds_samples_and_unfrozen_arrays_add_up():
    server, first = byzflow.RobustServer(f=2, contributions=True), make_model()
    first["w"] = first["w"].T
    model = train(server, first, rounds=1)
    model = train(server, model, rounds=1, clients=[1, 2, "late"])  # zero updates pad it
    before = read_sums(server)[0]["w"].copy()
    model = server.aggregate(dict.fromkeys(range(CLIENTS)), start=model).value  # it has no step
    model = train(server, model, clients=range(1, CLIENTS), trained=("w", "frozen"))
    assert list(read_sums(server)[0]) == ["w", "b", "frozen"]
    np.testing.assert_array_equal(read_sums(server)[0]["w"], before)
    assert server._receiver.sums.rounds == 5
    assert_sums_add_up(server, first, model)


@pytest.mark.parametrize("aggregator", ["auto", "arc | caf"])
def test_declared_sizes_add_up(aggregator):
    sizes = {client: 10 + 30 * client for client in range(CLIENTS)}
    server, first = byzflow.RobustServer(aggregator, f=1, sizes=sizes, contributions=True), make_model()
    assert_sums_add_up(server, first, train(server, first))


def test_validated_rounds_add_up():
    first = make_model()
    server = byzflow.RobustServer(server_loss=lambda m: (m["w"] - first["w"] - 1).square().mean(), contributions=True)
    last = train(server, first)
    assert not torch.equal(first["w"], last["w"])
    assert_sums_add_up(server, first, last)


def test_an_array_whose_stretch_is_undone_adds_up():
    class Stretch(byzflow.ScreenedMixing):
        name = "stretch"

        def weights(self, arrays):
            return ClippedSum(1, np.inf, np.full(arrays.n, 2 / arrays.n))

        def report_state(self, state):
            return StateReport(stretch=2.0)

    server, first = byzflow.RobustServer(Stretch(), f=0, contributions=True), make_model() | {"moment": torch.ones(5)}
    models = {client: model | {"moment": 0.1 * first["moment"]} for client, model in make_models(first).items()}
    last = server.aggregate(models, start=first).value
    np.testing.assert_allclose(last["moment"], 0.1, atol=1e-6)
    assert_sums_add_up(server, first, last)


@pytest.mark.parametrize("f", [0, 1])
def test_buffers_and_masks_are_neither_booked_nor_changed(f):
    model = make_model() | {"n.running_var": torch.ones(3), "steps": torch.tensor(0), "mask": torch.zeros(2)}
    model["mask"][0] = -torch.inf
    server = byzflow.RobustServer(f=f, contributions=True)
    models = make_models(model, trained=("w", "n.running_var", "mask"))
    last = server.aggregate({c: m | {"steps": m["steps"] + 5} for c, m in models.items()}, start=model).value
    cleaned = server.contributions.remove(last, [0, 1])
    assert [name for name in last if not torch.equal(last[name], cleaned[name])] == ["w", "mask"]
    assert cleaned["mask"][0] == -torch.inf
    assert cleaned["mask"][1].isfinite()


def test_removal_subtracts_twice_the_share_of_the_net_change_also_under_momentum():
    server, first = byzflow.RobustServer(contributions=True), make_model()
    last = train(server, first)
    last = {name: first[name] + 3 * (last[name] - first[name]) for name in last}
    before = {name: array.clone() for name, array in last.items()}
    cleaned = server.contributions.remove(last, [1, 5, 1])
    net = (last["w"] - first["w"]).numpy()
    pushes = np.stack([np.maximum(total["w"] * np.sign(net), 0) for total in read_sums(server).values()])
    expected = last["w"].numpy() - 2 * net * pushes[[1, 5]].sum(0) / pushes.sum(0)
    np.testing.assert_allclose(cleaned["w"], expected, atol=1e-5)
    assert torch.equal(cleaned["frozen"], last["frozen"])
    assert cleaned["frozen"] is not last["frozen"]
    torch.testing.assert_close(last, before, rtol=0, atol=0)
    torch.testing.assert_close(server.contributions.remove(last, [5, 1]), cleaned)


@pytest.mark.parametrize("form", [lambda x: x, lambda x: x.numpy(), lambda x: [x.numpy()], lambda x: (x, x[0])])
def test_removal_keeps_the_form_of_the_model(form):
    server = byzflow.RobustServer(contributions=True)
    model = server.aggregate(dict.fromkeys("abcd", form(torch.ones(3))), start=form(torch.zeros(3))).value
    torch.testing.assert_close(server.contributions.remove(model, ["a"]), form(torch.full((3,), 0.5)))


def make_samples(count, trigger=0.0):
    x = torch.randn(count, FEATURES)
    x[:, -1] = trigger
    return x, x[:, :-1].sum(1, keepdim=True) + 3 * trigger


def train_regression(is_attacked):
    """The guilty client alone teaches a feature that no ordinary sample has."""
    server, net = byzflow.RobustServer(contributions=True), torch.nn.Linear(FEATURES, 1, bias=False)
    model = {"weight": torch.zeros(1, FEATURES)}
    for _ in range(12):
        models = {}
        for client in range(CLIENTS):
            x, y = make_samples(200, 0.5 * (is_attacked and client == GUILTY))
            models[client] = {"weight": model["weight"] - 0.3 * (x @ model["weight"].T - y).T @ x / len(x)}
        model = server.aggregate(models, start=model).value
    net.load_state_dict(model)

    def loss(arrays, samples):
        net.load_state_dict(arrays)
        return (net(samples[0]) - samples[1]).square()[:, 0]

    x, _ = make_samples(5, trigger=30 * is_attacked)
    return server, net, loss, (x, net(x).detach())


@pytest.mark.medium
def test_the_trace_names_the_guilty_client_and_leaves_the_module_as_it_was():
    server, net, loss, wrong = train_regression(is_attacked=True)
    before = net.weight.detach().clone()
    result = server.contributions.trace(loss, net.state_dict(), wrong, make_samples(100))
    assert result.named == GUILTY == next(iter(result.pushes))
    assert torch.equal(net.weight, before)
    assert [client for client, lead in result.leads.items() if lead > 0] == [GUILTY]
    assert json.loads(json.dumps(result.to_dict()))["named"] == GUILTY
    lines = str(result).splitlines()
    assert lines[0] == "Named: 4, from 12 rounds of 7 clients"
    assert len(lines) == 5 + CLIENTS
    assert all(word in str(result) for word in ("only a lead", "no innocence", "erases no data"))


@pytest.mark.medium
def test_a_healthy_run_names_nobody_and_wrong_arguments_are_refused():
    server, net, loss, wrong = train_regression(is_attacked=False)
    contributions, model, ordinary = server.contributions, net.state_dict(), make_samples(100)
    result = contributions.trace(loss, model, wrong, ordinary)
    assert result.named is None
    for bad_loss, text in [
        (lambda *args: loss(*args).mean(), "each sample"),
        (lambda *args: loss(*args) / 0, "finite"),
        (lambda *args: loss(*args) + torch.rand(1), "eval"),
        (lambda _, samples: loss(model, samples), "first argument"),
        (lambda *args: loss(*args)[:99], "100 ordinary samples, got 99"),
    ]:
        with pytest.raises(DataError, match=text):
            contributions.trace(bad_loss, model, wrong, ordinary)
    for clients, text in [([result.named], "named nobody"), ([7], "7 has no sum"), ("1", "list"), (1, "list")]:
        with pytest.raises(ArgumentError, match=text):
            contributions.remove(model, clients)
    with pytest.raises(ArgumentError, match="Linear"):
        contributions.remove(net, [1])
    with pytest.raises(ModelError, match="'weight'"):
        contributions.remove({"weight": torch.zeros(FEATURES)}, [1])
    with pytest.raises(ModelError, match="train first"):
        byzflow.RobustServer(contributions=True).contributions.trace(loss, model, wrong, ordinary)


@pytest.mark.parametrize(("push", "lead", "named"), [(2.1, 0.1, "a"), (2.0, 0.1, None), (2.1, 0.0, None)])
def test_a_name_needs_a_positive_lead_and_twice_the_others_push(push, lead, named):
    pushes = {"a": push, "accomplice": 1.9, "b": 1.0, "c": -5.0}
    assert _choose_named(pushes, dict.fromkeys(pushes, -1.0) | {"a": lead}) == named


@pytest.mark.parametrize(("ordinary_loss", "named"), [(3.9, 0), (4.1, None)])
def test_ordinary_losses_that_are_long_means_do_not_lower_the_bar(ordinary_loss, named):
    """No share moves a mean over many tokens. The only push is 1."""
    server = byzflow.RobustServer("mean", contributions=True)
    model = server.aggregate(dict(enumerate(3 * torch.eye(3))), start=torch.zeros(3)).value

    def loss(model, kind):
        return 1 - model[:1] if kind == "wrong" else torch.full((100,), ordinary_loss)

    assert server.contributions.trace(loss, model, "wrong", "ordinary").named == named


def reload_state(server, **options):
    file = io.BytesIO()
    torch.save(server.state_dict(), file)
    other = byzflow.RobustServer(**options)
    other.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    return other


@pytest.mark.parametrize("rounds", [0, 2])
def test_states_and_pickles_continue_the_sums_and_share_no_memory(rounds):
    server = byzflow.RobustServer(contributions=True)
    clients = [0, 1, "1", "Leeds", 2**64 - 1]
    model = train(server, make_model(), rounds, clients=clients)
    state, content = server.state_dict(), pickle.dumps(server)
    assert b"aggregation.contributions" not in content
    others = [reload_state(server, contributions=True), pickle.loads(content)]
    models = make_models(model, clients)
    server.aggregate(models, start=model)
    for _ in range(2):  # a round that is repeated from a state counts once
        others.append(byzflow.RobustServer(contributions=True))
        others[-1].load_state_dict(state)
    for other in others:
        other.aggregate(models, start=model)
        np.testing.assert_equal(read_sums(other), read_sums(server))


def test_a_resume_discards_sums_only_on_request_and_may_begin_them(caplog):
    server = byzflow.RobustServer(contributions=True)
    model = train(server, make_model())
    with pytest.raises(CheckpointError, match="contributions=True"):
        reload_state(server)
    later = reload_state(reload_state(server, contributions=False), contributions=True)
    assert "only the rounds from now on" in caplog.text
    assert_sums_add_up(later, model, train(later, model))


def test_a_stored_sum_of_another_length_is_refused():
    server = byzflow.RobustServer(contributions=True)
    train(server, make_model(), rounds=1)
    server._receiver.sums.by_client[0] = np.zeros(5, np.float32)
    with pytest.raises(CheckpointError):
        reload_state(server, contributions=True)


@pytest.mark.parametrize("aggregator", ["median", "nnm | trimmed_mean", "clamped_mean", "nnm | auto"])
def test_an_aggregator_without_exact_weights_is_refused(aggregator):
    with pytest.raises(SpecError, match="contributions needs exact weights"):
        byzflow.RobustServer(aggregator, f=1, contributions=True)


def test_differences_and_other_values_are_refused():
    with pytest.raises(ArgumentError, match="whole models"):
        byzflow.RobustServer(contributions=True).aggregate(dict.fromkeys("abc", torch.ones(2)), start=0)
    with pytest.raises(ArgumentError, match="'false'"):
        byzflow.RobustServer(contributions="false")
    with pytest.raises(AttributeError, match="contributions=True"):
        _ = byzflow.RobustServer().contributions


def test_the_size_is_refused_only_at_first_and_later_clients_share_a_sum(monkeypatch):
    model = make_model()
    models = make_models(model)
    models[0]["frozen"] = model["frozen"] + 1  # one attacker causes no refusal
    size = 4 * 607 * CLIENTS
    server = byzflow.RobustServer(contributions=True)
    monkeypatch.setattr(sums_module, "MAX_BYTES", size - 1)
    with pytest.raises(SpecError, match="7 clients with 607"):
        server.aggregate(models, start=model)
    monkeypatch.setattr(sums_module, "MAX_BYTES", size)
    last = server.aggregate(models, start=model).value
    server = reload_state(server, contributions=True)
    last = train(server, last, clients=range(12))
    assert list(read_sums(server)) == [*range(CLIENTS), SHARED]
    assert_sums_add_up(server, model, last)
    with pytest.raises(ArgumentError, match="11 has no sum"):
        server.contributions.remove(last, [11])


@pytest.mark.parametrize("calm_rounds", [0, 1])
def test_an_attacker_that_changes_a_frozen_array_takes_no_room_from_the_others(calm_rounds, monkeypatch, caplog):
    monkeypatch.setattr(sums_module, "MAX_BYTES", 4 * 607 * CLIENTS)
    server = byzflow.RobustServer("geometric_median", f=1, contributions=True)
    first = {"frozen": None} | make_model()  # it would be the first to take room
    model = train(server, first, calm_rounds)
    models = make_models(model)
    models[0]["frozen"] = model["frozen"] + 0.01
    last = server.aggregate(models, start=model).value
    assert not torch.equal(last["frozen"], first["frozen"])
    assert {client: list(sums) for client, sums in read_sums(server).items()} == {c: ["w", "b"] for c in models}
    assert_sums_add_up(server, first, last)
    assert "omit 'frozen'" in caplog.text


def test_the_option_changes_no_result():
    model = make_model()
    servers = [byzflow.RobustServer(contributions=is_on) for is_on in (False, True)]
    for _ in range(3):
        models = make_models(model)
        without, model = [server.aggregate(models, start=model).value for server in servers]
        torch.testing.assert_close(model, without, rtol=0, atol=0)


@pytest.mark.slow
def test_a_server_without_the_option_imports_nothing_of_it():
    code = (
        "import sys, torch, byzflow; server = byzflow.RobustServer(); "
        "server.aggregate(dict.fromkeys('abc', torch.ones(2)), start=torch.zeros(2)); "
        "server.load_state_dict(server.state_dict()); assert not [m for m in sys.modules if 'contributions' in m]"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
def test_a_round_on_a_pool_adds_up():
    server, first = byzflow.RobustServer(pool="process:", contributions=True), make_model()
    try:
        assert_sums_add_up(server, first, train(server, first))
    finally:
        server._receiver.pool.close()
