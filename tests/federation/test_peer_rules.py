"""The aggregators of a `GossipPeer`: plugins, sizes, validation data, and its default rule."""

import json
import logging
import math
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import byzflow
from byzflow import GossipPeer, RobustServer, ValidationLoss, make_verdict
from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow.parameters import faults
from byzflow.peers.absences import Absences
from byzflow.peers.mixer import MixOptions, Received, make_mixer
from byzflow.peers.module_state import ModuleState, State
from byzflow.peers.peer_log import PeerLog
from byzflow.registry.plugins import installed
from tests.federation.loop_peers import WAIT_S, are_equal, flatten_model, make_addresses, run_sites

SCREENED = "screened_gossip(damp_drift=true)"
AGGREGATORS = sorted({entry.operator.name for entry in installed().names.values() if entry.kind == "aggregator"})
ARGUMENTS = {
    "centered_clipping": "tau=1",
    "gas": "rule=median",
    "huber": "threshold=1",
    "layerwise": "rule=median",
    "rlr": "threshold=3",
}
REFUSALS = {
    "ubar": "loss on a training batch",
    "fltrust": "update of the server",
    "bridge": "before the local step",
}


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 12), nn.BatchNorm1d(12))


@torch.no_grad()
def step_model(model, index, round, factor=1.0):
    """Take a step that differs a little between sites and rounds."""
    generator = torch.Generator().manual_seed(100 * index + round)
    for array in (*model.parameters(), model[1].running_mean):
        array += factor * 0.01 * (1 + 0.5 * torch.randn(array.shape, generator=generator))
    model[1].num_batches_tracked += 1


def train_peers(count, rounds, train=step_model, **options):
    """Return the models and the verdicts."""
    models = [make_model() for _ in range(count)]

    def run_site(peers, index):
        with GossipPeer(models[index], peers, index, timeout=WAIT_S, **options) as peer:
            for round in range(peer.round, rounds):
                train(models[index], index, round)
                peer.mix()
        return make_verdict(peer)

    return models, run_sites(run_site, count)


def train_server(count, rounds, server):
    model = make_model()
    for round in range(rounds):
        copies = {index: deepcopy(model) for index in range(count)}
        for index, copy in copies.items():
            step_model(copy, index, round)
        trained = {index: copy.state_dict() for index, copy in copies.items()}
        model.load_state_dict(server.aggregate(trained, start=model.state_dict()).value)
    return model


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.sweep(quick=1, ci=8)
@pytest.mark.parametrize("name", ["auto", *AGGREGATORS])
def test_each_aggregator_mixes_or_is_refused_before_any_connection(name):
    options = {"aggregator": f"{name}({ARGUMENTS[name]})" if name in ARGUMENTS else name}
    if name in REFUSALS:
        with pytest.raises(SpecError, match=REFUSALS[name]):
            GossipPeer(make_model(), make_addresses(5), 0, **options)
        return
    if name in ("loss_selection", "vetted_mean"):
        options["validation_loss"] = lambda arrays: -arrays["1.bias"].sum()
    count = 5
    if name == "bulyan":  # it needs 4f + 3
        count = 7
        options["f"] = 1
    models, verdicts = train_peers(count, 2, **options)
    assert are_equal(models)
    assert "idle" not in verdicts[0].training
    assert models[0][1].bias.mean() > 0


@dataclass(frozen=True)
class Smallest(byzflow.CoordinateWise):
    """Return the value of each coordinate that is nearest to zero, so that models give another result than updates."""

    name: ClassVar[str] = "smallest"
    f: int = faults()

    def columns(self, x):
        return x.gather(0, x.abs().argmin(0, keepdim=True))[0]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("options", "server"),
    [
        ({"aggregator": Smallest(f=1)}, lambda: RobustServer(Smallest(f=1))),
        ({"aggregator": "nnm | median"}, lambda: RobustServer("nnm | median", 1)),
        ({"aggregator": "mean"}, lambda: RobustServer("mean")),
        ({"sizes": [70, 10, 10, 5, 5]}, lambda: RobustServer(sizes=dict(enumerate([70, 10, 10, 5, 5])))),
        ({"sizes": torch.tensor([3, 1, 1, 1, 1]), "f": 2}, lambda: RobustServer(f=2, sizes={0: 3, 1: 1})),
    ],
    ids=["plugin", "chain", "mean", "sizes", "sizes and f"],
)
def test_a_rule_of_servers_gives_the_model_of_a_server(options, server):
    models, _ = train_peers(5, 3, **options)
    torch.testing.assert_close(flatten_model(models[0]), flatten_model(train_server(5, 3, server())), rtol=0, atol=1e-5)


@pytest.mark.medium
def test_validation_data_stop_a_mild_minority(caplog):
    x = torch.randn(64, 6)
    y = x.sum(1, keepdim=True)
    models = [nn.Linear(6, 1) for _ in range(5)]

    def run_site(peers, index):
        model = models[index]
        rows = slice(index, None, 5)
        loss = ValidationLoss(model, [(x, y)], mse_loss)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with GossipPeer(model, peers, index, timeout=WAIT_S, validation_loss=loss) as peer:
            for _ in range(12):
                optimizer.zero_grad()
                mse_loss(model(x[rows]), -y[rows] if index > 2 else y[rows]).backward()
                optimizer.step()
                peer.mix()
        return sorted(make_verdict(peer).suspects)

    assert {"node 4"} <= set().union(*run_sites(run_site, 5)) <= {"node 3", "node 4"}
    assert mse_loss(models[0](x), y) < 0.1 * y.var()
    assert "server_loss" not in caplog.text


def test_messages_advise_only_the_options_of_a_peer(caplog):
    module = ModuleState(nn.Linear(1000, 10))
    start = module.read()
    mixer = make_mixer(MixOptions(sizes=[1] * 5), 5)
    for round in range(4):
        steps = torch.randn(5, len(start.parameters)) * (torch.rand(5, len(start.parameters)) < 0.01)
        trained = {node: start._replace(parameters=start.parameters + steps[node]) for node in range(5)}
        mixer.mix(module, Received(0, round, start, trained, (), ()))
    assert "sparse" in caplog.text
    assert "validation_loss" in caplog.text
    assert not any(word in caplog.text for word in ("server", "config file", "trusted_nodes"))


@pytest.mark.parametrize(("sizes", "share"), [(None, 0.5), ([1, 3], 0.75)])
def test_two_peers_without_f_get_the_mean(sizes, share, caplog):
    module = ModuleState(make_model())
    start = module.read()
    trained = {0: start, 1: start._replace(parameters=start.parameters + 1)}
    mixed, _ = make_mixer(MixOptions(sizes=sizes), 2).mix(module, Received(0, 0, start, trained, (), ()))
    torch.testing.assert_close(mixed.parameters, start.parameters + share)
    assert "no faulty one is tolerated" in caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sizes": [1, 2]}, "3 peers, got 2"),
        ({"sizes": {0: 1, 1: 1, 2: 1}}, "sizes must be a list"),
        ({"sizes": [1, 2, math.nan]}, "finite number > 0, got nan"),
        ({"sizes": [1, 2, 3], "aggregator": "ios"}, "ignore sizes"),
        ({"validation_loss": abs, "aggregator": "ios"}, "ignore validation_loss"),
        ({"validation_loss": abs, "aggregator": "median"}, "remove validation_loss"),
        ({"validation_loss": "loss"}, "validation_loss must"),
        ({"aggregator": "vetted_mean"}, "pass validation_loss"),
        ({"aggregator": "krum"}, "needs 5 peers, got 3"),
        ({"aggregator": "trimmed_mean(f=2)"}, "f=2 needs 5 peers"),
        ({"aggregator": "mean", "f": 1}, "f=1 has no effect"),
        ({"aggregator": None}, "aggregator must"),
        ({"audit_file": "audit.txt"}, "jsonl"),
    ],
)
def test_wrong_options_are_refused_before_any_connection(options, message):
    with pytest.raises((SpecError, ArgumentError), match=message):
        GossipPeer(nn.Linear(2, 2), make_addresses(3), 0, **options)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("odd", "cause"), [({"sizes": [1, 1, 2]}, "sizes"), ({"sizes": [1, 2, 1], "aggregator": "median"}, "aggregator")]
)
def test_a_peer_with_other_options_is_refused_with_the_cause(odd, cause):
    def run_site(peers, index):
        try:
            with GossipPeer(nn.Linear(2, 2), peers, index, timeout=30, **odd if index == 2 else {"sizes": [1, 2, 1]}):
                return ""
        except FederationError as error:
            return str(error)

    errors = run_sites(run_site, 3)
    assert errors[:2] == ["", ""]
    assert cause in errors[2]


@pytest.mark.medium
@pytest.mark.parametrize("sizes", [None, [1, 2, 2, 2, 1]])
def test_two_of_five_random_models_are_left_out_and_named_everywhere(sizes, tmp_path):
    models = [make_model() for _ in range(5)]

    def run_site(peers, index):
        audit = tmp_path / f"{index}.jsonl"
        with GossipPeer(models[index], peers, index, timeout=WAIT_S, sizes=sizes, audit_file=audit) as peer:
            for round in range(6):
                step_model(models[index], index, round)
                if index > 2:
                    nn.init.normal_(models[index][0].weight, generator=torch.Generator().manual_seed(index + 9 * round))
                peer.mix()
        assert make_verdict(audit) == make_verdict(peer)
        return make_verdict(peer).suspects

    suspects = run_sites(run_site, 5)
    assert [sorted(names) for names in suspects[:3]] == [["node 3", "node 4"]] * 3
    assert "node 4" in suspects[4]
    assert (models[0][0].weight - make_model()[0].weight).sub(0.06).abs().max() < 0.06
    assert json.loads((tmp_path / "0.jsonl").read_text().splitlines()[-1])["sent_bytes"] > 0


@pytest.mark.medium
def test_healthy_peers_get_the_models_of_screened_gossip():
    assert are_equal([train_peers(4, 4)[0][0], train_peers(4, 4, aggregator=SCREENED)[0][0]])


@pytest.mark.medium
@pytest.mark.parametrize("sizes", [None, [1, 1, 2]])
def test_only_the_verdicts_name_a_finished_peer(sizes, caplog):
    def run_site(peers, index):
        model = make_model()
        with GossipPeer(model, peers, index, timeout=WAIT_S, sizes=sizes) as peer:
            for round in range(1 if index == 2 else 7):
                step_model(model, index, round)
                peer.mix()

    run_sites(run_site, 3)
    warnings = list_warnings(caplog)
    assert [warning.startswith("Verdict") for warning in warnings] == [True, True]
    assert all("missing: node 2: it had finished its training" in warning for warning in warnings)


def test_a_first_round_without_a_finite_model_keeps_the_start():
    module = ModuleState(nn.Linear(2, 2))
    start = module.read()
    trained = dict.fromkeys(range(3), start._replace(parameters=start.parameters * math.nan))
    state, record = make_mixer(MixOptions(sizes=[1, 1, 2]), 3).mix(module, Received(0, 0, start, trained, (), ()))
    assert state is start
    assert "NaN" in record.problem


class Peers:
    """Three mixers without a network. Each site pulls the model towards its own optimum."""

    def __init__(self, **options):
        self.module = ModuleState(nn.Linear(200, 1, bias=False))
        self.mixers = [make_mixer(MixOptions(**options), 3) for _ in range(3)]
        self.states = [State(torch.zeros(200), torch.zeros(0, dtype=torch.float64))] * 3
        self.optima = torch.randn(3, 200)
        self.log = PeerLog(checks_mixing=True)
        self.round = 0

    def step_towards_optimum(self, node, start):
        return start.lerp(self.optima[node], 0.3)

    def mix(self, present, rounds, train=None):
        train = train or self.step_towards_optimum
        missing = tuple({0, 1, 2} - set(present))
        for _ in range(rounds):
            states = self.states
            trained = {node: states[node]._replace(parameters=train(node, states[node].parameters)) for node in present}
            for node in present:
                received = Received(node, self.round, states[node], trained, missing, ())
                states[node], record = self.mixers[node].mix(self.module, received)
                if node == 0:
                    self.log.add_round(received, record)
            for node in missing:
                states[node] = states[0]
            self.round += 1

    def measure_distance(self, node, target):
        return float(self.states[node].parameters.dist(target) / target.norm())


@pytest.mark.medium
def test_two_of_three_peers_stay_together_and_learn_from_a_returning_one(caplog):
    peers = Peers()
    peers.optima[2] *= 3
    peers.mix([0, 1], 12)
    assert peers.measure_distance(0, peers.optima[:2].mean(0)) < 0.05
    assert peers.measure_distance(1, peers.optima[:2].mean(0)) < 0.05
    peers.mix([0, 1, 2], 5)
    assert peers.measure_distance(0, peers.optima.mean(0)) < 0.5  # 0.9 without the allowance
    assert "mixing fails" not in caplog.text


@pytest.mark.medium
def test_peers_that_drift_apart_say_so(caplog):
    Peers(aggregator=SCREENED).mix([0, 1], 12)
    assert caplog.text.count("mixing fails") == 1


@pytest.mark.medium
@pytest.mark.parametrize("factor", [1.0, 1.2, 1.5, 3.0])
def test_an_absence_never_lets_an_attacker_reverse_the_step(factor):
    peers = Peers()
    step = torch.randn(200)
    peers.mix([0, 1], 1, lambda node, start: -factor * step if node else step)
    assert peers.states[0].parameters @ step >= -1e-3


@pytest.mark.medium
@pytest.mark.parametrize("onset", [0, 4])
def test_an_absence_lets_no_reversing_peer_halt_the_training(onset):
    peers = Peers()
    target = torch.randn(200)

    def train(node, start):
        step = 0.1 * (target - start) + 0.02 * torch.randn(200)
        return start - step if node == 1 and peers.round >= onset else start + step

    peers.mix([0, 1, 2], 2, train)
    peers.mix([0, 1], 25, train)
    assert peers.measure_distance(0, target) < 0.3


@pytest.mark.medium
@pytest.mark.parametrize("second", ["large", "random"])
def test_a_large_healthy_peer_is_no_gross_fault(second):
    """Its update is long, and unrelated to the others. One more long update makes more than f of them."""

    def train(model, index, round):
        generator = torch.Generator().manual_seed(index)
        is_large = index == 0 or (index == 1 and second == "large")
        model[0].weight.data += (0.02 if is_large else 0.002) * torch.randn(12, 12, generator=generator)
        if index == 1 and second == "random":
            nn.init.normal_(model[0].weight, generator=generator)

    _, verdicts = train_peers(5, 4, train)
    assert verdicts[2].suspects == (["node 1"] if second == "random" else [])


def test_an_attacker_gains_no_steps_by_staying_away():
    absences = Absences(f=1)
    generator = torch.Generator().manual_seed(0)
    steps = Counter()
    for round in range(200):
        missing = () if torch.rand((), generator=generator) < 0.5 else (2,)
        trained = dict.fromkeys({0, 1, 2} - set(missing))
        allowances = absences.grant_allowances(trained, missing)
        steps.update({node: allowances.get(node, 1) for node in trained})
        assert max(allowances.values(), default=1) <= 3
        assert steps[2] <= steps[1] == round + 1
    assert steps[2] > 190


@pytest.mark.medium
def test_a_large_peer_without_sizes_gets_a_warning_in_round_3(caplog):
    def train(model, index, round):
        step_model(model, index, round, 8.0 if index == 0 else 1.0)

    train_peers(4, 3, train)
    advice = [line for line in list_warnings(caplog) if "sizes=[" in line]
    assert len(advice) == 4
    assert all("round 3" in line and "node 0" in line and "equal number of steps" in line for line in advice)
    caplog.clear()
    train_peers(4, 3, train, sizes=[8, 1, 1, 1])
    assert "sizes=" not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_peer_that_never_trains_is_named(dtype):
    def run_site(peers, index):
        model = make_model().to(dtype)
        with GossipPeer(model, peers, index, timeout=WAIT_S) as peer:
            for round in range(5):
                if index:
                    step_model(model, index, round)
                peer.mix()
        return [finding.participant for finding in make_verdict(peer).findings if "zero" in finding.evidence]

    assert run_sites(run_site, 4) == [["node 0"]] * 4
