"""The limits of keeping what peers agree on, and runs that end at different times or split."""

import asyncio
import copy
import math
import threading
from contextlib import suppress
from statistics import median

import pytest
import torch
from torch import nn

from byzflow import GossipPeer, make_verdict
from byzflow.aggregation.arrays.common_numbers import compute_median_numbers
from byzflow.errors import ActorError, ModelError
from byzflow.peers.loop_peer import LoopContract, LoopPeer
from byzflow.peers.module_state import ModuleState
from tests.federation.loop_peers import WAIT_S, are_equal, flatten_model, run_sites, shift_model

pytestmark = pytest.mark.medium


def train_copies(model, train, count=3, **options):
    models = [copy.deepcopy(model) for _ in range(count)]

    def run_site(peers, index):
        with GossipPeer(models[index], peers, index, timeout=WAIT_S, **options) as peer:
            for _ in range(3):
                train(models[index], index)
                peer.mix()

    run_sites(run_site, count)
    return models


@pytest.mark.parametrize(("count", "f"), [(1, 1), (3, 1), (4, 1), (6, 2)])
def test_each_number_gets_the_median_of_its_usable_claims(count, f):
    values = torch.tensor([-math.inf, math.inf, math.nan, -1.0, 0.5, 2.0, 3.0], dtype=torch.float64)
    claims = values[torch.randint(len(values), (count, 300))]
    results = compute_median_numbers(torch.ones(300, dtype=torch.float64), list(claims), f)
    for column, result in zip(claims.T.tolist(), results.tolist(), strict=True):
        majority = [value for value in column if [*map(str, column)].count(str(value)) > max(count / 2, 2 * f)]
        finite = [value for value in column if math.isfinite(value)]
        assert str(result) == str(majority[0] if majority else median(finite + [1.0] * (2 * f + 1 - len(finite))))


def test_large_integers_that_differ_stay_exact():
    largest = torch.iinfo(torch.int64).max
    model = nn.Linear(2, 2)
    model.register_buffer("hash", torch.tensor(0))
    models = train_copies(model, lambda model, index: model.hash.fill_(largest - 2 * index), count=4)
    assert [model.hash.item() for model in models] == [largest - 3] * 4


@pytest.mark.parametrize("options", [{}, {"sizes": [1] * 3}])
def test_a_bad_batch_and_a_faulty_peer_leave_the_buffers_finite(options):
    def train(model, index):
        shift_model(model)
        model.centre.fill_(math.nan if index else 2)
        model.running_var.fill_(math.inf)

    first = nn.BatchNorm1d(2)
    first.register_buffer("centre", torch.zeros(2))
    assert flatten_model(train_copies(first, train, **options)[0]).isfinite().all()


@pytest.mark.parametrize("options", [{}, {"sizes": [1] * 3}])
def test_a_row_that_one_peer_trains_is_learned(options):
    def train(model, index):
        model.weight.data[1:] += 0.1
        if index == 0:
            model.weight.data[0] += 0.1

    first = nn.Embedding(6, 4)
    assert (train_copies(first, train, **options)[1].weight[0] - first.weight[0]).min() > 0.01


def test_an_unsaved_view_of_a_parameter_is_no_saved_buffer():
    model = nn.Linear(2, 2)
    model.register_buffer("view", model.weight.data, persistent=False)
    assert ModuleState(model).buffer_shapes == {}


def test_a_changing_buffer_that_the_state_dict_hides_is_named(caplog):
    class Copying(nn.BatchNorm1d):
        def state_dict(self):
            return {f"net/{name}": array.clone() for name, array in super().state_dict().items()}

    model = Copying(2)
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    train_copies(model, lambda model, index: (model.running_mean.add_(index + 1), model.cache.add_(1)))
    assert caplog.text.count("other names (running_mean)") == 3


@pytest.mark.filterwarnings("ignore")  # torch deprecates its quantization
@pytest.mark.parametrize("kind", ["meta", "qint8", "float8"])
def test_an_array_that_cannot_be_mixed_is_named_and_may_be_local(kind):
    makers = {
        "meta": lambda: torch.ones(2, device="meta"),
        "qint8": lambda: torch.quantize_per_tensor(torch.ones(2), 0.1, 0, torch.qint8),
        "float8": lambda: torch.ones(2).to(torch.float8_e4m3fn),
    }
    model = nn.Linear(2, 2)
    model.register_buffer("odd", makers[kind]())
    with pytest.raises(ModelError, match=f"buffer odd .*{kind}"):
        ModuleState(model)
    models = train_copies(model, lambda model, index: shift_model(model), local=["odd"])
    assert models[0].bias.tolist() == pytest.approx((model.bias + 3).tolist())
    del model.odd
    model.odd = nn.Parameter(makers[kind](), requires_grad=kind == "float8")
    with pytest.raises(ModelError, match=f"parameter odd .*{kind}"):
        ModuleState(model)


def test_a_peer_whose_buffer_has_integers_is_refused_by_one_with_floats():
    def make_contract(dtype):
        model = nn.BatchNorm1d(2)
        model.register_buffer("ids", torch.arange(2, dtype=dtype))
        return LoopContract("", "", 9, terms=ModuleState(model).describe())

    integers = make_contract(torch.int64)
    assert integers.check_registration(make_contract(torch.int64).make_registration(1)) == 1
    with pytest.raises(ActorError, match="architecture"):
        make_contract(torch.float32).check_registration(integers.make_registration(1))


@pytest.mark.parametrize("early", [(0, 1), (3, 4)], ids=["they listen", "they dial"])
def test_a_second_run_waits_for_peers_that_still_end_the_first(early, monkeypatch):
    models = [nn.Linear(2, 2) for _ in range(5)]
    has_met = threading.Event()
    on_dial_error = LoopPeer._on_dial_error

    def note_meeting(peer, url, error, pause):
        on_dial_error(peer, url, error, pause)
        if peer.id in early and peer._find_node(url) not in early and "refused:" in str(error):
            has_met.set()

    monkeypatch.setattr(LoopPeer, "_on_dial_error", note_meeting)

    def run_site(peers, index):
        with GossipPeer(nn.Linear(3, 3), peers, index, timeout=WAIT_S) as peer:
            if index not in early:
                peer.mix()
                if early == (3, 4):
                    assert has_met.wait(WAIT_S)
                else:  # each ends its dials once the second run listens
                    thread = peer._thread
                    thread.call(asyncio.wait(thread.peer.network._dialling[:2], timeout=WAIT_S))
                    assert all(task.done() for task in thread.peer.network._dialling[:2])
        with GossipPeer(models[index], peers, index, timeout=WAIT_S) as peer:
            peer.mix()

    run_sites(run_site, 5)
    assert are_equal(models)


@pytest.mark.parametrize(("remaining", "may_be_split"), [(5, True), (6, False)])
def test_the_verdict_says_if_the_missing_peers_may_have_gone_on(remaining, may_be_split):
    has_joined = threading.Barrier(10, timeout=WAIT_S)

    def run_site(peers, index):
        with suppress(ZeroDivisionError), GossipPeer(nn.Linear(2, 2), peers, index, timeout=WAIT_S) as peer:
            has_joined.wait()
            if index >= remaining:
                raise ZeroDivisionError
            peer.mix()
        return str(make_verdict(peer)) if index < remaining else ""

    assert ("may have another model" in run_sites(run_site, 10)[0]) == may_be_split
