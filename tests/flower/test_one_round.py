"""`Robust`, `RobustServer` and a federation's server run one round, so each fix holds in all of them."""

import json
import logging
import pickle
import random
import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from hypothesis import given, settings
from hypothesis import strategies as st

import byzflow
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.errors import RowsError
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.parameters import faults
from byzflow.peers.network.messages import Heard
from byzflow.records import tables
from byzflow.records.record import RoundRecord
from byzflow.testing import check_operator
from byzflow.verdicts.files import RunFile
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.arrays.npy import encode_array, read_numeric
from byzflow_flower.audit import reputation
from tests.flower.audit_files import read_audits

NODES = range(10, 19)
TARGET = np.linspace(-1, 1, 300)


def to_record(model):
    return ArrayRecord({name: encode_array(np.asarray(array)) for name, array in model.items()})


def to_numpy(record):
    return {name: read_numeric(array) for name, array in record.items()}


class FlowerHost:
    """Each host takes the replies by node, with None for a missing one, and returns the model and the findings."""

    def __init__(self, aggregator="auto", loss=None, **options):
        if loss is not None:
            options["server_loss"] = lambda record: loss(to_numpy(record))
        self.server = Robust(FedAvg(), aggregator, **options)

    def run_round(self, model, replies):
        number = len(self.server.audit) + 1
        grid = LocalGrid(dict.fromkeys(replies, ClientApp()))
        messages = []
        for request in self.server.configure_train(number, to_record(model), ConfigRecord(), grid):
            if (reply := replies[request.metadata.dst_node_id]) is not None:
                content = RecordDict({"arrays": to_record(reply), "metrics": MetricRecord({"num-examples": 10})})
                messages.append(Message(content, reply_to=request))
        arrays, _ = self.server.aggregate_train(number, messages)
        audit = self.server.audit[-1]
        rejected = {entry.node_id for entry in audit.rejected if entry.malformed}
        findings = audit.exclusions, audit.suspects or {}, audit.unusual, rejected
        return model if arrays is None else to_numpy(arrays), audit.weights, findings


class PythonHost:
    def __init__(self, aggregator="auto", loss=None, **options):
        self.server = byzflow.RobustServer(aggregator, server_loss=loss, **options)

    def run_round(self, model, replies):
        outcome = self.server.aggregate(replies, start=model)
        unusual = self.server._receiver.judge_nodes().unusual
        findings = outcome.excluded, outcome.suspects, unusual, set(outcome.rejected)
        return outcome.value, outcome.weights, findings


class FederationHost:
    def __init__(self, aggregator="auto", loss=None, f=0):
        policy = byzflow.RobustServer(aggregator, f, server_loss=loss)._receiver.operator
        self.server = NodeAggregator(resolve_aggregator(policy, f), f)
        self.loss = loss
        self.rounds = 0

    def run_round(self, model, replies):
        def flatten(arrays):
            return torch.from_numpy(np.concatenate(list(arrays.values())))

        def add_step(step):
            if isinstance(step, dict):
                step = torch.cat(list(step.values()))
            parts = (flatten(model) + step).split([array.size for array in model.values()])
            return {name: part.numpy() for name, part in zip(model, parts, strict=True)}

        self.server.layers = {name: array.shape for name, array in model.items()}
        self.server.server_loss = self.loss and (lambda step: self.loss(add_step(step)))
        updates = {node: flatten(reply) - flatten(model) for node, reply in replies.items() if reply is not None}
        heard = Heard(updates, tuple(replies.keys() - updates.keys()))
        outcome = self.server.aggregate(heard, facts=self.server.describe_round(self.rounds))
        self.rounds += 1
        weights = {node: weight for node, weight in outcome.weights.items() if node not in outcome.rejected}
        findings = outcome.excluded, outcome.suspects or {}, outcome.unusual, set(outcome.rejected)
        return model if outcome.value is None else add_step(outcome.value), weights, findings


def compute_loss(model):
    return 0.3 + float(np.square(model["head"] - TARGET).mean())


def train_heads(model, number):
    """Node 10 reverses its update. Round 3 lacks a node, round 4 has NaN, and in round 6, all fail."""
    rng = np.random.default_rng(number)
    updates = 0.1 * (TARGET + rng.normal(0, 0.3, (len(NODES), len(TARGET))) - model["head"])
    updates[0] *= -4
    updates[1] *= np.nan if number == 4 else 1
    updates *= np.nan if number == 6 else 1
    replies = {node: model | {"head": model["head"] + update} for node, update in zip(NODES, updates, strict=True)}
    return replies | {NODES[-1]: None} if number == 3 else replies


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("frozen_size", [1, 3_000, pytest.param(300_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("options", [{}, {"loss": compute_loss}, {"aggregator": "nnm | trimmed_mean"}])
def test_three_servers_give_the_same_weights_and_findings(options, frozen_size):
    hosts = [host(f=2, **options) for host in (FlowerHost, PythonHost, FederationHost)]
    model = {"backbone": np.ones(frozen_size), "head": np.zeros(len(TARGET))}
    for number in range(1, 10):
        replies = train_heads(model, number)
        (model, weights, findings), *others = (host.run_round(model, replies) for host in hosts)
        for other_model, other_weights, other_findings in others:
            np.testing.assert_allclose(other_model["head"], model["head"], atol=1e-9)
            if "aggregator" not in options:  # a coordinate-wise one samples its weights by array
                assert other_weights == pytest.approx(weights)
            assert other_findings == findings
    assert set(findings[1]) == {10}


@pytest.mark.parametrize("host", [FlowerHost, PythonHost])
def test_the_stretch_keeps_a_nonnegative_array_nonnegative(host):
    """Three large sites take longer steps. A bias still gets the whole stretch across zero."""
    server = host(loss=compute_loss)
    model = {"head": np.zeros(len(TARGET)), "squares": np.ones(5), "scale": np.full(5, 9.0), "bias": np.zeros(5)}
    replies = {}
    for node in NODES:
        rate = 0.9 if node < 13 else 0.03
        own = node * 1e-6  # a number on which all agree would stay
        replies[node] = {"head": rate * TARGET, "squares": np.full(5, 0.3 + own), "scale": np.full(5, 8.5 + own)}
        replies[node]["bias"] = np.full(5, own - 0.5)
    model, _, _ = server.run_round(model, replies)
    assert model["scale"].max() < 8.3  # the clients send 8.5
    np.testing.assert_allclose(model["bias"], model["scale"] - 9)
    np.testing.assert_allclose(model["squares"], 0.3, atol=0.05)


@pytest.mark.parametrize("host", [FlowerHost, PythonHost])
@pytest.mark.parametrize("lie", [None, 1e6, -1e6])
@pytest.mark.parametrize("large_size", [100, 11])
def test_large_sites_with_a_third_together_set_the_pace_of_the_statistics(host, lie, large_size):
    sizes = {node: large_size if node < 13 else 10 for node in NODES}
    model = {"head": np.zeros(len(TARGET)), "bn.running_mean": np.zeros(2), "bn.running_var": np.ones(2)}
    replies = {}
    for node in NODES:
        change = 0.5 if node < 13 else 0.1
        if lie is not None and node < (11 if large_size == 100 else 13):  # nearly equal sites hold a third
            change = lie
        replies[node] = {"head": 0.1 * TARGET, "bn.running_mean": np.full(2, change), "bn.running_var": np.ones(2)}
    model, _, _ = host(f=3, sizes=sizes).run_round(model, replies)
    expected = (0.3, 0.5) if large_size == 100 else (0.099, 0.101)
    assert expected[0] < model["bn.running_mean"][0] < expected[1]


FORMS = {
    "tensor": lambda: torch.ones(3, dtype=torch.bfloat16),
    "list": lambda: [np.ones((2, 2), np.float16), np.array([1])],
    "dict": lambda: {"z": torch.ones(2), "a": torch.ones(1, dtype=torch.float64)},
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("has_start", [False, True])
@pytest.mark.parametrize("failure", ["silent", "malformed"])
def test_a_resumed_server_survives_a_round_without_updates(form, has_start, failure):
    options = {"start": FORMS[form]() if has_start else 0}
    failed = dict.fromkeys(range(3), None if failure == "silent" else "text")
    server = byzflow.RobustServer("auto", f=1)
    with pytest.raises(RowsError, match="no update can be used"):
        server.aggregate(failed, **options)
    server.aggregate({node: FORMS[form]() for node in range(3)}, **options)
    resumed = server
    for _ in range(2):
        state = resumed.state_dict()
        resumed = byzflow.RobustServer("auto", f=1)
        resumed.load_state_dict(state)
    assert repr(resumed.aggregate(failed, **options).value) == repr(server.aggregate(failed, **options).value)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("loss", [None, lambda model: float(np.square(model["w"][0] - 1).mean())])
def test_whole_models_are_not_copied(loss):
    rng = np.random.default_rng(0)
    start = {"w": np.zeros((100, 1000), np.float32), "bn.running_mean": np.zeros(4, np.float32)}
    steps = rng.random((160, 1000), np.float32)
    models = {site: start | {"w": steps[site : site + 100]} for site in range(60)}
    server = byzflow.RobustServer("auto", f=8, server_loss=loss)
    server.aggregate(models, start=start)
    tracemalloc.start()
    server.aggregate(models, start=start)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 20 * start["w"].nbytes


def test_a_loss_may_load_candidates_into_the_model_that_a_sender_returns_unchanged():
    def train(is_shared):
        net = torch.nn.Linear(3, 1, bias=False)
        torch.nn.init.zeros_(net.weight)

        def load_and_measure(weights):
            net.load_state_dict(weights)
            return (net.weight - 1).square().mean().item()

        models = {site: {"weight": torch.full((1, 3), 0.1 * site)} for site in range(5)}
        if is_shared:
            models[0] = net.state_dict()
        return byzflow.RobustServer(server_loss=load_and_measure).aggregate(models, start=net.state_dict()).value

    assert torch.equal(train(True)["weight"], train(False)["weight"])


@pytest.mark.parametrize("convert", [lambda tensor: tensor, lambda tensor: tensor.numpy()], ids=["torch", "numpy"])
def test_a_loss_may_load_candidates_into_the_trained_module_of_a_sender(convert):
    def train(evaluator_site):
        nets = [torch.nn.Linear(1000, 300, bias=False) for _ in range(6)]  # small models are copied anyway
        for site, net in enumerate(nets):
            torch.nn.init.constant_(net.weight, 0.1 * (site + 1))
        evaluator = nets[evaluator_site]

        def load_and_measure(model):
            evaluator.load_state_dict({"weight": torch.as_tensor(model["weight"])})
            return (evaluator.weight - 1).square().mean().item()

        models = {site: {"weight": convert(nets[site].state_dict()["weight"])} for site in range(5)}
        start = {"weight": convert(torch.zeros(300, 1000))}
        return byzflow.RobustServer(server_loss=load_and_measure).aggregate(models, start=start).value["weight"]

    assert (train(evaluator_site=0) == train(evaluator_site=5)).all()


def test_a_loop_over_single_rounds_survives_an_outage():
    app = ClientApp()

    @app.train()
    def train(message, context):
        if number < 2 and context.node_id > NODES[0]:
            raise ConnectionError("the database is restarting")
        arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    strategy = Robust(FedAvg(fraction_evaluate=0.0), "median", f=1)
    model = ArrayRecord([np.zeros(2)])
    for number in range(4):  # noqa: B007
        model = strategy.start(LocalGrid(dict.fromkeys(NODES, app)), model, num_rounds=1).arrays or model
    assert model.to_numpy_ndarrays()[0].tolist() == [2, 2]


@dataclass(frozen=True)
class Nearest(byzflow.Mixing):
    """Return the update that is nearest to the others."""

    name = "nearest"
    f: int = faults()
    dtype: str = "float32"

    def weights(self, gram):
        return torch.eye(gram.n, dtype=getattr(torch, self.dtype))[gram.squared_distances.sum(1).argmin()]


@pytest.mark.parametrize("host", [FlowerHost, PythonHost, FederationHost])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int64"])
def test_a_plugin_may_return_weights_of_any_type(host, dtype):
    replies = {node: {"head": np.full(3, float(node))} for node in NODES}
    model, _, _ = host(Nearest(f=1, dtype=dtype), f=1).run_round({"head": np.zeros(3)}, replies)
    assert model["head"].tolist() == [14, 14, 14]


def test_check_operator_finds_a_plugin_that_fails_only_at_a_server():
    @dataclass(frozen=True)
    class Relative(byzflow.Mixing):
        """Weight each update by the inverse of its norm."""

        name = "relative"
        f: int = faults()

        def weights(self, gram):
            if gram.n == 3 and int((gram.squared_norms == 0).sum()) == 1:
                raise ZeroDivisionError("a missing sender")
            return torch.full((gram.n,), 1 / gram.n, dtype=torch.float64)

    with pytest.raises(AssertionError, match="at a server, with 2 of 3 state dicts"):
        check_operator(Relative(f=1))


def run_sampled_rounds(host, members):
    """A fifth reverse their updates, until the sampled rounds of ten begin. Return each round's findings."""
    rng = np.random.default_rng(0)
    random.seed(0)
    model = {"head": np.zeros(len(TARGET))}
    history = []
    for number in range(1, 16):
        updates = 0.02 * (TARGET + rng.normal(0, 0.1, (members, len(TARGET))) - model["head"])
        updates[::5] *= -40 if number <= 5 else 1
        replies = {100 + row: {"head": model["head"] + update} for row, update in enumerate(updates)}
        if number > 5 and isinstance(host, FlowerHost):
            host.server.strategy.fraction_train = 10 / members
        elif number > 5:
            replies = {node: replies[node] for node in random.sample(list(replies)[:20], 10)}
        model, _, findings = host.run_round(model, replies)
        history.append([dict(table) for table in findings[:3]])
    return history


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("host", [FlowerHost, PythonHost])
def test_an_audit_omits_absent_suspects_and_its_readers_restore_them(host, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(tables, "MAX_REPEATED_NODES", 5)
    monkeypatch.setattr(reputation, "MAX_COPIED_NODES", 50)
    caplog.set_level(logging.ERROR)
    path = tmp_path / "audit.jsonl"
    server = host(loss=compute_loss, audit_file=path)
    history = run_sampled_rounds(server, 100)
    lines = list(map(json.loads, path.read_text().splitlines()))
    assert [line["format"] for line in lines] == 5 * [2] + 10 * [3]
    assert max(len(line["suspects"]) for line in lines[5:]) <= 10 < min(len(tables[1]) for tables in history[5:])
    file = RunFile(path)
    file.read_all()
    for round, (_, suspects, unusual) in zip(file.rounds, history, strict=True):
        assert (round.suspects or {}) == {f"node {node}": reason for node, reason in suspects.items()}
        assert round.unusual == {f"node {node}": reason for node, reason in unusual.items()}
    assert isinstance(file.rounds[-1].suspects, tables.SharedTable)
    assert byzflow.make_verdict(path).suspects == byzflow.make_verdict(server.server).suspects
    if host is FlowerHost:
        assert read_audits(path) == server.server.audit == pickle.loads(pickle.dumps(server.server.audit))
        assert [[a.exclusions, a.suspects or {}, a.unusual] for a in server.server.audit] == history
        assert isinstance(server.server.audit[-1].suspects, tables.SharedTable)


TABLES = st.dictionaries(st.integers(0, 120).map(str), st.sampled_from(["far", "reversed"]), max_size=100)


@pytest.mark.medium
@settings(derandomize=True, max_examples=25, deadline=None)
@given(st.lists(st.tuples(TABLES, TABLES), max_size=6))
def test_any_tables_survive_shortening_and_sharing(rounds):
    before, restored, shared = {}, {}, None
    for suspects, unusual in rounds:
        lasting = {str(node): "far" for node in range(200, 260)}
        line = {"suspects": suspects | lasting} | ({"unusual": unusual} if unusual else {})
        restored = tables.restore_line(restored, json.loads(json.dumps(tables.shorten_line(before, line, ["0"]))))
        shared = tables.share_tables(shared, RoundRecord(0, 0.0, (), **line))
        assert (restored["suspects"], restored.get("unusual", {})) == (line["suspects"], unusual)
        assert (shared.suspects, shared.unusual) == (line["suspects"], unusual)
        assert len(shared.suspects) == len(line["suspects"])
        before = line
