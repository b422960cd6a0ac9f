"""A mix changes only what the peers differ in: no number on which they agree, and no decision of a Trainer."""

import copy
import math
from itertools import product

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import orthogonal

from byzflow import GossipPeer
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.guarantees.gossip_trainers import AXES, draw_setups
from tests.tiers import weekly_case

pytestmark = [pytest.mark.medium, pytest.mark.filterwarnings("ignore")]  # Lightning's advice and deprecations
FLOATS = torch.float16, torch.bfloat16, torch.float32, torch.float64
INTEGERS = torch.uint8, torch.int8, torch.int16, torch.uint16, torch.int32, torch.uint32, torch.int64, torch.uint64
MIXES = 3


def make_extremes(dtype):
    if not dtype.is_floating_point:
        limits = torch.iinfo(dtype)
        return torch.tensor([limits.min, limits.max, limits.max - 2, 1], dtype=dtype)
    limits = torch.finfo(dtype)
    numbers = [limits.min, limits.max, limits.tiny * limits.eps, -0.0, math.nan, math.inf, -math.inf]
    return torch.tensor(numbers * 9, dtype=dtype)  # enough for vectorized conversions


class Odd(nn.Module):
    """Training changes the first row of `table`, the last number of each mixed buffer, and the other layers."""

    def __init__(self, dtype):
        super().__init__()
        self.table = nn.Parameter(torch.tensor([[1.0] * 4, [0.1, -0.0, 1e-40, -3.0]]).to(dtype))
        self.tied = self.table
        self.unused = nn.Parameter(self.table.detach().clone())
        self.empty = nn.Parameter(torch.zeros(0, 3, dtype=dtype))
        self.layers = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), orthogonal(nn.Linear(6, 3)))
        for kind in (*FLOATS, *INTEGERS):
            self.register_buffer(f"mixed_{kind}".replace(".", "_"), make_extremes(kind)[[*range(-4, 0), 0]])
            self.register_buffer(f"constant_{kind}".replace(".", "_"), make_extremes(kind))
        self.register_buffer("mask", torch.tensor([True, False]))
        self.register_buffer("expanded", torch.ones(1).expand(3))
        self.register_buffer("record", torch.tensor(1.0))
        self.register_buffer("nothing", torch.zeros(0))

    def train_round(self, generator, index):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        inputs = 3 + torch.randn(32, 6, generator=generator)
        loss = (self.layers(inputs) - inputs[:, :3] + 3).square().mean() + (1 + index / 9) * self.table[
            0
        ].square().sum()
        loss.backward()
        self.table.grad[1] = 0
        optimizer.step()
        optimizer.zero_grad()
        self.record.fill_(math.inf)
        for name, array in self.named_buffers():
            if name.startswith("mixed"):
                array[-1] = index

    def read_common_bits(self, with_table):
        arrays = {name: array for name, array in self.named_buffers() if name.startswith(("constant", "mask", "exp"))}
        arrays |= {name: array[:-1] for name, array in self.named_buffers() if name.startswith("mixed")}
        if with_table:
            arrays["table"] = self.table[1]
        arrays |= {"unused": self.unused, "signs": self.layers[2].parametrizations.weight.original.diagonal()}
        return {name: array.detach().clone().contiguous().view(torch.uint8).tolist() for name, array in arrays.items()}


class Renamed(Odd):
    def state_dict(self, *args, **kwargs):
        return {f"net/{name}": array for name, array in super().state_dict(*args, **kwargs).items()}


@torch.no_grad()
def add_noise(model, generator, scale):
    for array in model.parameters():
        array += scale * torch.randn(array.shape, generator=generator)
    for name, array in model.named_buffers():
        if name.startswith(("mixed", "constant")):
            array.fill_(0)


RULES = {
    "auto": {},
    "sizes": {"sizes": [1, 1, 1, 1]},
    "chain": {"aggregator": "nnm | trimmed_mean"},
    "gossip rule": {"aggregator": "clipped_gossip"},
    "mean": {"aggregator": "mean"},
    "int4": {"compression": "int4"},
    "int8 and sizes": {"compression": "int8", "sizes": [1, 1, 1, 1]},
}
NOISE = {"healthy": None, "slight noise": 0.01, "strong noise": 10.0, "NaN": math.nan}
FORMS = {"float32": (Odd, torch.float32), "bfloat16": (Odd, torch.bfloat16), "renamed": (Renamed, torch.float64)}


def draw_modules():
    """Each pair of a rule and a fault has one form in the CI."""
    cases = []
    for (row, rule), (column, fault), (layer, form) in product(*map(enumerate, (RULES, NOISE, FORMS))):
        if rule != "mean" or fault == "healthy":  # the mean tolerates nothing
            case = rule, fault, form
            cases.append(case if (row + column) % len(FORMS) == layer else weekly_case(*case))
    return cases


@pytest.mark.parametrize(("rule", "fault", "form"), draw_modules())
def test_numbers_on_which_healthy_peers_agree_keep_their_bits(rule, fault, form):
    kind, dtype = FORMS[form]
    first = kind(dtype)
    models = [copy.deepcopy(first) for _ in range(4)]
    with_table = "noise" not in fault  # a site's own words look the same, so only a rejected peer cannot change it

    def run_site(peers, index):
        model = models[index]
        generator = torch.Generator().manual_seed(index)
        is_faulty = index == 3 and NOISE[fault] is not None
        bits = []
        with GossipPeer(model, peers, index, timeout=WAIT_S, **RULES[rule]) as peer:
            for _ in range(MIXES):
                model.train_round(generator, index)
                if is_faulty:
                    add_noise(model, generator, NOISE[fault])
                peer.mix()
                bits.append(model.read_common_bits(with_table))
        return [*bits, model.read_common_bits(with_table)]

    assert run_sites(run_site, 4)[:3] == [[first.read_common_bits(with_table)] * (MIXES + 1)] * 3
    for model in models[:3]:  # the odd arrays have harmed no other
        assert model.record == math.inf
        assert model.table[0].max() < 0.8
        assert model.layers[1].num_batches_tracked == MIXES
        assert model.layers[1].running_mean.equal(models[0].layers[1].running_mean)


@pytest.mark.parametrize("rule", ["auto", "sizes"])
def test_an_excluded_peer_changes_no_common_number(rule):
    def run_site(peers, index):
        model = nn.Linear(200, 2, bias=False)
        nn.init.constant_(model.weight, 0.1)
        generator = torch.Generator().manual_seed(index)
        with GossipPeer(model, peers, index, timeout=WAIT_S, **RULES[rule]) as peer:
            for round in range(8):
                step = 0.01 * (1 + 0.1 * torch.rand(200, generator=generator))
                model.weight.data[0] += -3 * step if index == 3 else step
                if index == 3 and round >= 6:
                    model.weight.data[1] += 1e-3
                if round == 7:
                    model.weight.data[1, 0] = 0.0007
                peer.mix()
            return model.weight[1].tolist()

    assert run_sites(run_site, 4)[:3] == [torch.tensor([0.0007] + [0.1] * 199).tolist()] * 3


@pytest.mark.parametrize("count", [3, 4])
def test_the_signs_of_first_models_with_other_seeds_stay_signs(count):
    layers = [orthogonal(nn.Linear(12, 6), use_trivialization=False) for _ in range(count)]

    def run_site(peers, index):
        with GossipPeer(layers[index], peers, index, timeout=WAIT_S):
            return layers[index].parametrizations.weight.original.diagonal().abs().tolist()

    assert run_sites(run_site, count) == [[1.0] * 6] * count


def assert_same_end(result, expected):
    assert (result.step, result.learning_rate) == (expected.step, pytest.approx(expected.learning_rate))
    torch.testing.assert_close(result.weights, expected.weights, rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(result.average, expected.average, rtol=1e-4, atol=1e-5)


def choose_cases(setups, count):
    return [setup if index < count else weekly_case(setup) for index, setup in enumerate(setups)]


@pytest.mark.parametrize("setup", choose_cases(draw_setups(), 10), ids=str)
def test_identical_peers_that_mix_before_each_validation_end_as_plain_lightning(setup):
    every_n_steps = 1 if setup.callback == "ema" else 2  # WeightAveraging takes only mixed models
    assert_same_end(setup.fit_peers(every_n_steps), setup.fit())


PATIENT = {"scheduler": ["plateau", "cycle"], "callback": ["stopper", "own_average", "late_average"]}


@pytest.mark.parametrize("every_n_steps", [7, weekly_case(None), weekly_case(11)])
@pytest.mark.parametrize("setup", draw_setups(**PATIENT), ids=str)
def test_rarer_mixes_stop_or_slow_no_run_whose_loss_keeps_falling(setup, every_n_steps):
    plain = setup.fit()
    assert plain.losses == sorted(plain.losses, reverse=True)
    assert_same_end(setup.fit_peers(every_n_steps), plain)


# Lightning itself resumes neither SWA within an epoch, nor a callback that has yet to swap back.
RESUMABLE = [name for name in AXES["callback"] if name not in ("swa", "late_average")]


@pytest.mark.parametrize(("every_n_steps", "step"), [(5, 7), weekly_case(5, 15), weekly_case(None, 9)])
@pytest.mark.parametrize("setup", choose_cases(draw_setups(callback=RESUMABLE, kind=["RobustGossip"]), 8), ids=str)
def test_a_resume_changes_nothing(setup, every_n_steps, step, tmp_path):
    unbroken = setup.fit_peers(every_n_steps, folder=tmp_path)
    resumed = setup.fit_peers(every_n_steps, checkpoint=tmp_path / f"step={step}.ckpt")
    assert resumed.losses == pytest.approx(unbroken.losses[-len(resumed.losses) :], rel=1e-4)
    assert_same_end(resumed, unbroken)
