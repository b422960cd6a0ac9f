"""A model with thousands of small arrays costs few calls for each, and gets the results of separate arrays."""

import sys

import numpy as np
import pytest
import torch
from torch import nn

import byzflow
from byzflow.common.arrays import array_groups
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.tiers import weekly_case

SENDERS = 5


def count_calls(function, *args, **kwargs):
    """Return how many functions of Python and C this thread calls."""
    count = 0

    def note(frame, event, argument):
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(note)
    try:
        function(*args, **kwargs)
    finally:
        sys.setprofile(None)
    return count


def make_model(layer, count):
    torch.manual_seed(0)
    return nn.Sequential(*[nn.BatchNorm1d(4) if layer == "norm" else nn.Linear(4, 3) for _ in range(count)])


def train(arrays, seed):
    generator = torch.Generator().manual_seed(seed)
    trained = {}
    for name, array in arrays.items():
        change = 0.01 * torch.rand(array.shape, generator=generator) if array.is_floating_point() else 1
        trained[name] = (array + change).to(array.dtype)
    return trained


def count_server_calls(layer, count):
    server = byzflow.RobustServer()
    model = make_model(layer, count).state_dict()
    for round in range(2):  # the first one fills caches
        models = {site: train(model, SENDERS * round + site) for site in range(SENDERS)}
        calls = count_calls(server.aggregate, models, start=model)
    return calls


def count_peer_calls(layer, count, **options):
    models = [make_model(layer, count) for _ in range(SENDERS)]

    def run_site(peers, index):
        model = models[index]
        with byzflow.GossipPeer(model, peers, index, timeout=WAIT_S, **options) as peer:
            for round in range(2):
                model.load_state_dict(train(model.state_dict(), SENDERS * round + index))
                calls = count_calls(peer.mix)
        return calls

    return run_sites(run_site, SENDERS)[0]


def count_median_peer_calls(layer, count):
    return count_peer_calls(layer, count, aggregator="median")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("count", "layer", "max_calls"),
    [
        (count_server_calls, "linear", 130),
        (count_server_calls, "norm", 140),
        weekly_case(count_peer_calls, "linear", 130),
        (count_peer_calls, "norm", 100),
        weekly_case(count_median_peer_calls, "norm", 230),
    ],
)
def test_each_further_array_costs_few_calls(count, layer, max_calls):
    """Matching each name against all others would add hundreds."""
    arrays = len(make_model(layer, 100).state_dict())
    assert (count(layer, 200) - count(layer, 100)) / arrays < max_calls


def run_rounds(convert, has_start):
    """Some arrays are frozen, pruned, or of another dtype. Site 0 attacks, and once sends NaN."""
    module = nn.Sequential(*make_model("linear", 6), *make_model("norm", 6))
    module[2].double()
    model = module.state_dict()
    server = byzflow.RobustServer(f=1)
    outcomes = []
    for round in range(3):
        models = {site: train(model, SENDERS * round + site) for site in range(SENDERS)}
        models[0] = {name: 3 * array for name, array in models[0].items()}
        models[0]["9.running_var"][0] = torch.nan if round == 1 else 1
        for site, arrays in models.items():
            arrays["1.weight"] = model["1.weight"].clone()
            arrays["3.weight"][0] = model["3.weight"][0]
            models[site] = {name: convert(x if has_start else x - model[name]) for name, x in arrays.items()}
        start = {name: convert(array) for name, array in model.items()} if has_start else 0
        outcome = server.aggregate(models, start=start)
        value = {name: np.asarray(array).tobytes() for name, array in outcome.value.items()}
        outcomes.append((value, outcome.weights, outcome.rejected, outcome.suspects))
    return outcomes


@pytest.mark.parametrize("has_start", [True, False])
@pytest.mark.parametrize("convert", [torch.clone, torch.Tensor.numpy])
def test_joined_arrays_give_the_bits_of_separate_ones(convert, has_start, monkeypatch):
    joined = run_rounds(convert, has_start)
    assert joined[1][2] == {0: "'9.running_var' holds NaN or Inf"}
    monkeypatch.setattr(array_groups, "MAX_JOINED_ELEMENTS", 0)
    assert joined == run_rounds(convert, has_start)


def test_no_arrays_of_a_result_share_memory():
    model = make_model("norm", 3).state_dict()
    value = byzflow.RobustServer("median", 1).aggregate({site: train(model, site) for site in range(SENDERS)}).value
    assert len({array.untyped_storage().data_ptr() for array in value.values()}) == len(model)


def test_a_group_has_small_arrays_of_one_dtype_that_fit_a_block():
    size = array_groups.MAX_JOINED_ELEMENTS
    fitting = array_groups.BLOCK_ELEMENTS // size
    arrays = [torch.ones(size)] * (fitting + 1) + [torch.ones(size + 1), torch.ones(1), torch.ones(1).double()]
    arrays += [torch.ones(1).byte()] * 2 + [torch.ones(1).long()] * 2
    assert list(map(len, array_groups.group_arrays(dict(enumerate(arrays))))) == [fitting, 1, 1, 1, 1, 1, 1, 2]
