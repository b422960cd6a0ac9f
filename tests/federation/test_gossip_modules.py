"""After gossip, each array of a module is common to all peers, is declared local, or a warning has named it."""

import copy
import logging
import math
import re
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.functional import mse_loss

from byzflow import GossipPeer, ValidationLoss
from byzflow.errors import ActorError, ArgumentError, FederationError, ModelError, SpecError
from byzflow.peers.first_model import choose_first_state
from byzflow.peers.mixer import Received
from byzflow.peers.module_contract import ModuleContract
from byzflow.peers.module_state import ModuleState
from byzflow.peers.module_warnings import ModuleWarnings
from tests.federation.loop_peers import WAIT_S, are_equal, make_addresses, run_sites, shift_model

pytestmark = pytest.mark.medium


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def train_peers(models, train, **options):
    def run_site(peers, index):
        with GossipPeer(models[index], peers, index, timeout=WAIT_S, **options) as peer:
            for _ in range(3):
                train(models[index], index)
                peer.mix()

    run_sites(run_site, len(models))


def make_network(**layers):
    return nn.ModuleDict({"body": nn.Linear(4, 4), **layers})


@pytest.mark.parametrize("options", [{}, {"sizes": [1, 2, 3]}, {"aggregator": "mean"}])
def test_local_arrays_keep_their_values_and_shapes(options, caplog):
    models = [make_network(head=nn.Sequential(nn.Linear(4, size), nn.BatchNorm1d(size))) for size in (1, 2, 3)]
    heads = [copy.deepcopy(model.head) for model in models]
    train_peers(models, lambda model, index: shift_model(model.body, 1 + index / 9), local=["head.*"], **options)
    assert are_equal([model.body for model in models])
    assert all(are_equal([model.head, head]) for model, head in zip(models, heads, strict=True))
    assert list_warnings(caplog) == []


def test_a_validation_loss_gets_the_local_arrays_of_its_peer(caplog):
    models = [nn.Sequential(checkpoint_wrapper(nn.Linear(4, 4)), nn.Linear(4, size)) for size in (1, 2, 3)]

    def run_site(peers, index):
        model = models[index]
        loss = ValidationLoss(model, [(torch.eye(4), torch.zeros(4, index + 1))], mse_loss)
        biases = set()

        def compute_loss(weights):
            biases.add(weights["1.bias"][0].item())
            return loss(weights)

        with GossipPeer(model, peers, index, timeout=WAIT_S, validation_loss=compute_loss, local=["1.*"]) as peer:
            shift_model(model, (1 + index) / 100)
            peer.mix()
        assert biases == {model[1].bias[0].item()}

    run_sites(run_site, 3)
    assert are_equal([model[0] for model in models])
    assert "do not send" not in caplog.text


def test_a_pattern_matches_tied_and_wrapped_arrays():
    model = make_network(first=nn.Linear(4, 4), second=nn.Linear(4, 4), third=checkpoint_wrapper(nn.Linear(4, 4)))
    model.second.weight = model.first.weight
    module = ModuleState(nn.DataParallel(model), ["second.*", "third.weight", "*.bias"])
    assert list(module.layers) == ["module.body.weight"]


@pytest.mark.parametrize(
    ("local", "error", "message"),
    [(["bias", "wieght"], SpecError, "'wieght'.*weight"), ("bias", ArgumentError, "list"), ([1], ArgumentError, "1")],
)
def test_wrong_patterns_are_refused(local, error, message):
    with pytest.raises(error, match=message):
        GossipPeer(nn.Linear(2, 2), make_addresses(3), 0, local=local)


def make_headed_models(count, dtype=None):
    model = make_network(heads=nn.ModuleList(nn.Linear(4, 2) for _ in range(count))).to(dtype)
    return [copy.deepcopy(model) for _ in range(count)]


def list_refusals(models, train, **options):
    """Return the error of each peer, or ""."""

    def run_site(peers, index):
        try:
            with GossipPeer(models[index], peers, index, timeout=WAIT_S, **options) as peer:
                for round in range(4):
                    train(models[index], index, round)
                    peer.mix()
        except ModelError as error:
            return f"round {round}: {error}"
        return ""

    return run_sites(run_site, len(models))


def train_own_head(model, index, round, decay=0):
    shift_model(model.body)
    shift_model(model.heads, -decay)
    shift_model(model.heads[index])


@pytest.mark.parametrize(
    ("decay", "dtype", "options"),
    [
        (0, torch.float32, {}),
        (1e-4, torch.float32, {}),
        (1e-4, torch.bfloat16, {}),
        (0, None, {"sizes": [1] * 5}),
        (1e-4, None, {"compression": "int4"}),
    ],
)
def test_heads_that_single_peers_train_are_refused_early(decay, dtype, options):
    for error in list_refusals(make_headed_models(5, dtype), partial(train_own_head, decay=decay), **options):
        assert re.match(r'round 2: .*heads.0.weight.*local=\["heads.\*"\].*local=\[\]', error)


@pytest.mark.parametrize(
    ("options", "steps", "warnings"),
    [({"local": ["heads.*"]}, 4, 0), ({"local": []}, 0, 3), ({"aggregator": "mean"}, 4 / 3, 0)],
)
def test_a_given_local_and_the_mean_refuse_no_head(options, steps, warnings, caplog):
    models = make_headed_models(3)
    expected = models[0].heads[0].bias + steps
    assert list_refusals(models, train_own_head, **options) == [""] * 3
    torch.testing.assert_close(models[0].heads[0].bias, expected)
    assert caplog.text.count('local=["heads.*"]') == warnings


def test_only_the_owner_of_a_single_head_refuses():
    errors = list_refusals(make_headed_models(5), lambda model, index, round: train_own_head(model, index // 2, round))
    assert errors[:4] == [""] * 4
    assert 'local=["heads.2.*"]' in errors[4]


def test_sampled_heads_need_no_argument():
    def train(model, index, round):
        train_own_head(model, (index + round // 2) % 3, round)

    assert list_refusals(make_headed_models(3), train) == [""] * 3


@pytest.mark.parametrize("step", [0, 250, 1e6])
def test_an_attacker_cannot_make_a_shared_layer_look_like_a_head(step):
    """With 250, only the attacker and peer 0 change the layer by more than a hundredth of the largest change."""
    module = ModuleState(nn.ParameterList(torch.zeros(1) for _ in range(3)))
    start = module.read()
    steps = [3, 1, 1, 1, step]
    models = [torch.tensor([1.0, size, node == 4]) for node, size in enumerate(steps)]  # the last array is unused
    trained = {node: start._replace(parameters=model) for node, model in enumerate(models)}
    warnings = ModuleWarnings(nn.Module(), module)
    for round in range(3):
        warnings.check_heads(Received(0, round, start, trained, (), ()), 0, f=2, may_refuse=True)


def test_a_faulty_peer_cannot_add_a_shared_layer_to_the_offered_local():
    """Only peer 0 trains the head. All train the body, and peer 4 takes a huge step there."""
    module = ModuleState(nn.ParameterDict({name: torch.zeros(1) for name in ("body", "head", "norm")}))
    start = module.read()._replace(parameters=torch.zeros(3))
    steps = [[1.0, 1.0, 1.0], *[[1.0, 0.0, 1.0]] * 3, [1e6, 0.0, 1.0]]
    trained = {node: start._replace(parameters=torch.tensor(step)) for node, step in enumerate(steps)}
    warnings = ModuleWarnings(nn.Module(), module)
    check = partial(warnings.check_heads, Received(0, 0, start, trained, (), ()), 0, f=1, may_refuse=True)
    check()
    check()
    with pytest.raises(ModelError, match=r'local=\["head"\]'):
        check()


def test_unused_layers_and_idle_peers_are_no_reason_for_local(caplog):
    models = [make_network(unused=nn.Linear(4, 4)) for _ in range(3)]
    train_peers(models, lambda model, index: shift_model(model.body, float(index == 0)))
    assert "local=" not in caplog.text


@pytest.mark.parametrize("local", [[], ["teacher.*", "queue"]])
def test_a_moving_teacher_and_a_queue_are_named_unless_they_are_local(local, caplog):
    model = make_network(teacher=nn.Linear(4, 4).requires_grad_(False), fixed=nn.Linear(4, 4).requires_grad_(False))
    model.register_buffer("queue", torch.zeros(4, 4))

    def train(model, index):
        shift_model(model)
        model.queue += index + 1
        for array in model.teacher.parameters():
            array.data = array.data + (index + 1) / 1000

    train_peers([copy.deepcopy(model) for _ in range(3)], train, local=local)
    assert caplog.text.count('local=["teacher.*"]') == caplog.text.count('local=["queue"]') == (0 if local else 3)
    assert "fixed" not in caplog.text


def test_after_nan_local_arrays_recover_and_the_user_must_reset_the_optimizer(caplog):
    models = [make_network(head=nn.Linear(4, 2)) for _ in range(3)]
    head = copy.deepcopy(models[2].head)
    train_peers(models, lambda model, index: shift_model(model, math.nan if index == 2 else 1), local=["head.*"])
    assert are_equal([models[2].head, head])
    assert "optimizer.state.clear()" in caplog.text
    assert "head.weight, head.bias held NaN" in caplog.text


def make_random_buffers():
    model = nn.Linear(2, 2)
    order = torch.randperm(64)
    model.register_buffer("order", order)
    model.register_buffer("inverse", order.argsort())
    model.register_buffer("features", torch.randn(8, 64))
    model.register_buffer("mask", torch.where(torch.rand(64) < 0.5, -math.inf, 0))
    model.register_buffer("constant", torch.arange(4.0))
    return model


@pytest.mark.parametrize(("count", "f"), [(2, 0), (4, 1), (5, 2)])
def test_the_first_buffers_are_those_of_one_peer(count, f):
    models = [make_random_buffers() for _ in range(count)]
    drawn = [torch.cat([array.flatten() for array in model.buffers()]) for model in models]
    train_peers(models, lambda model, index: shift_model(model), f=f)
    assert are_equal(models)
    assert any(torch.equal(torch.cat([array.flatten() for array in models[0].buffers()]), own) for own in drawn)


@pytest.mark.parametrize("value", [0, 1e20, math.nan, math.inf])
def test_a_faulty_peer_does_not_choose_the_first_buffers(value):
    models = [make_random_buffers() for _ in range(3)]
    models[0].features.fill_(value)
    models[1].constant += 1
    for model, mean in zip(models, ([1.0, 9.0], [2.0, 1.0], [3.0, 2.0]), strict=True):
        del model.mask
        model.register_buffer("running_mean", torch.tensor(mean))
    own, *others = [ModuleState(model).read() for model in models]
    module = ModuleState(models[0])
    arrays = module.name_arrays(choose_first_state(module, own, others, 1))
    assert any(torch.equal(arrays["features"], model.features) for model in models[1:])
    assert arrays["constant"].tolist() == [0, 1, 2, 3]
    assert arrays["running_mean"].tolist() == [2, 2]


@pytest.mark.parametrize("options", [{}, {"first_buffers": "median"}, {"local": ["criterion.weight"]}])
def test_class_weights_of_a_loss_become_medians(options, caplog):
    weights = [[1.0, 9.0, 2.0], [8.0, 1.0, 3.0], [2.0, 4.0, 7.0]]
    models = [make_network(criterion=nn.CrossEntropyLoss(torch.tensor(own))) for own in weights]
    train_peers(models, lambda model, index: shift_model(model), **options)
    results = [model.criterion.weight.tolist() for model in models]
    assert results == (weights if "local" in options else [[2, 4, 3]] * 3)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("options", [{}, {"first_buffers": "median"}, {"local": ["costs"]}])
def test_other_buffers_that_differ_widely_get_a_warning_whose_advice_works(options, caplog):
    weights = [[1.0, 9.0, 2.0], [8.0, 1.0, 3.0], [2.0, 4.0, 7.0]]
    models = [make_network() for _ in weights]
    for model, own in zip(models, weights, strict=True):
        model.register_buffer("costs", torch.tensor(own))
    train_peers(models, lambda model, index: shift_model(model), **options)
    results = [model.costs.tolist() for model in models]
    if options:
        assert results == (weights if "local" in options else [[2, 4, 3]] * 3)
        assert list_warnings(caplog) == []
    else:
        assert results[0] in weights
        assert ["(costs)" in line and "first_buffers=" in line for line in list_warnings(caplog)] == [True] * 3


def test_class_counts_come_with_a_warning_and_not_from_the_peer_that_reverses_them(caplog):
    counts = [[10, 100, 1000], [990, 95, 9], [1010, 105, 11]]
    models = [nn.Linear(2, 2) for _ in counts]
    for model, own in zip(models, counts, strict=True):
        model.register_buffer("counts", torch.tensor(own))
    own, *others = [ModuleState(model).read() for model in models]
    assert choose_first_state(ModuleState(models[0]), own, others, 1).integers.tolist() in counts[1:]
    assert "(counts)" in caplog.text


def test_a_servers_rule_accepts_a_buffer_with_nan(caplog):
    models = [nn.LayerNorm(2) for _ in range(3)]
    for model in models:
        model.register_buffer("threshold", torch.tensor(math.nan))
    train_peers(models, lambda model, index: shift_model(model), aggregator="mean")
    assert models[0].threshold.isnan()
    assert models[0].bias.tolist() == pytest.approx([3, 3])
    assert list_warnings(caplog) == []


def test_a_peer_with_another_rule_for_first_buffers_is_refused():
    def run_site(peers, index):
        try:
            with GossipPeer(nn.Linear(2, 2), peers, index, timeout=WAIT_S, first_buffers=rules[index]):
                return ""
        except FederationError as error:
            return str(error)

    rules = "whole", "whole", "median"
    assert ["first_buffers" in error for error in run_sites(run_site, 3)] == [False, False, True]


def test_layers_in_another_order_are_refused():
    models = [nn.ModuleDict([(name, nn.Linear(4, 4)) for name in order]) for order in ("ab", "ab", "ba")]

    def run_site(peers, index):
        try:
            with GossipPeer(models[index], peers, index, timeout=WAIT_S):
                return ""
        except FederationError as error:
            return str(error)

    assert ["order" in error for error in run_sites(run_site, 3)] == [False, False, True]


def test_equal_buffers_in_another_order_connect_with_one_warning(caplog):
    models = [nn.Linear(2, 2) for _ in range(3)]
    for model, order in zip(models, ("ab", "ab", "ba"), strict=True):
        for name in order:
            model.register_buffer(name, torch.ones(3, 3).tril())
    train_peers(models, lambda model, index: shift_model(model))
    assert are_equal(models)
    assert ["sorted order" in line for line in list_warnings(caplog)] == [True] * 2  # the peers that listen


@pytest.mark.parametrize(
    "layers",
    [
        [nn.CrossEntropyLoss(torch.tensor([1.0, weight])) for weight in (1.0, 1.0001)],
        [nn.BatchNorm1d(2, affine=False) for _ in range(2)],
    ],
)
def test_unequal_buffers_and_statistics_in_another_order_are_refused(layers):
    models = make_network(a=layers[0], b=layers[1]), make_network(b=layers[1], a=layers[0])
    ours, theirs = (ModuleContract("", "", 40, name_hashes=ModuleState(model).hash_names()) for model in models)
    with pytest.raises(ActorError, match="order"):
        ours.check_registration(theirs.make_registration(1))


def test_which_names_connect():
    def make_contract(names, local=()):
        module = ModuleState(nn.ModuleDict([(name, nn.Linear(4, 4)) for name in names]), local)
        return ModuleContract("GossipPeer", "", 40, name_hashes=module.hash_names())

    usual = make_contract("ab")
    for other in replace(usual), make_contract("xy"), make_contract("acb", ["c.*"]):
        assert usual.check_registration(other.make_registration(1)) == 1
        assert other.check_registration(usual.make_registration(1)) == 1
    with pytest.raises(ActorError, match="local"):
        usual.check_registration(make_contract("abc", ["b.*"]).make_registration(1))


def test_wrappers_change_nothing():
    norms = [nn.BatchNorm1d(4) for _ in range(3)]
    models = [
        nn.Sequential(norms[0]),
        nn.Sequential(checkpoint_wrapper(norms[1])),
        nn.DataParallel(nn.Sequential(checkpoint_wrapper(norms[2]))),
    ]
    train_peers(models, lambda model, index: norms[index].running_mean.add_(index))
    assert [norm.running_mean[0].item() for norm in norms] == [3] * 3


def test_arrays_that_are_never_sent_are_not_refused():
    models = [make_network(lazy=nn.LazyBatchNorm1d()) for _ in range(3)]
    for model in models:
        model.codes = nn.Parameter(torch.tensor([1000, 2000]), requires_grad=False)
        model.graph = nn.Parameter(torch.eye(3).to_sparse(), requires_grad=False)
        model.register_buffer("phases", torch.ones(2, dtype=torch.complex64), persistent=False)
        model.register_buffer("adjacency", torch.eye(3).to_sparse())
    local = ["lazy.*", "adjacency"]
    train_peers(models, lambda model, index: shift_model(model.body), local=local)
    assert are_equal([model.body for model in models])
    models[0].codes.data[0] += 1
    assert ModuleState(models[0], local).describe() != ModuleState(models[1], local).describe()
    with pytest.raises(ModelError, match="adjacency"):
        ModuleState(models[0], local[:1])


@pytest.mark.parametrize(("third", "median"), [([2.0, 99.0], [2, 100]), ([101.0, 2.0], [3, 100])])
def test_similar_first_buffers_become_medians_also_if_one_peer_swaps_them(third, median):
    models = [nn.Linear(2, 2) for _ in range(3)]
    for model, mean in zip(models, ([1.0, 100.0], [3.0, 102.0], third), strict=True):
        model.register_buffer("mean", torch.tensor(mean))
    own, *others = [ModuleState(model).read() for model in models]
    assert choose_first_state(ModuleState(models[0]), own, others, 1).buffers.tolist() == median


def test_a_subclass_keeps_its_own_host_name():
    class Named(GossipPeer):
        _host = "Leeds"

    def run_site(peers, index):
        with Named(nn.Linear(2, 2), peers, index, timeout=WAIT_S) as peer:
            peer.mix()
        return peer.round

    assert run_sites(run_site, 3) == [1] * 3


@pytest.mark.parametrize("count", [2, 3])
def test_masks_and_indices_that_differ_little_come_from_one_peer(count):
    models = [nn.Linear(2, 2) for _ in range(count)]
    for model in models:
        model.register_buffer("mask", torch.ones(64, 64).tril().maximum(torch.rand(64, 64) < 0.03))
        model.register_buffer("indices", torch.randperm(1000)[:200].sort().values)
    own, *others = states = [ModuleState(model).read() for model in models]
    first = choose_first_state(ModuleState(models[0]), own, others, 0)
    assert any(first.buffers.equal(state.buffers) and first.integers.equal(state.integers) for state in states)
