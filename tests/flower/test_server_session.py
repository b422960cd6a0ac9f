"""`Robust` and `RobustServer` hold the same receiver: its f, its log, and its form in a pickle."""

import copy
import dataclasses
import io
import logging
import pickle
from collections.abc import Mapping

import numpy as np
import pytest
import torch
from flwr.app import Array
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAdam, FedAvg

import byzflow
import byzflow_flower
from byzflow import RobustServer, make_verdict
from byzflow_flower import Robust
from byzflow_flower.robust.strategy import get_run
from tests.flower.gross_faults import FAULTS, START, make_reply, protect, train

pytestmark = pytest.mark.medium
PUBLIC = {"Robust", "RobustServer", "RoundAudit", "Rejection", "Verdict", "ActorPoolConfig"}
MADE_ON_FIRST_USE = "loss_check", "_kept_reports"
TRANSIENT = {
    "rule",
    "stragglers",
    "grace",
    "resumable",
    "pool",
    "_written_reputation",
    "_has_written_report",
    "_is_resumed",
    "unsaved",
    "_board",
    "_standings",
    "_step",
    "_has_loss",
    "has_opened_checkpoint",
    "accepted",
    "_stored",
    "_num_offered",
}


def measure_distance(model):
    weights = model["w"]
    return float(np.abs((weights.numpy() if isinstance(weights, Array) else weights) - 100).mean())


class ClassListingUnpickler(pickle.Unpickler):
    def __init__(self, data):
        super().__init__(io.BytesIO(data))
        self.found = set()

    def find_class(self, module, name):
        found = super().find_class(module, name)
        if module.startswith("byzflow") and not (isinstance(found, type) and issubclass(found, byzflow.Operator)):
            self.found.add(name)
        return found


def list_attributes(value, path, seen):
    """Yield the path and the value of all that the private parts hold. A shared part yields its first path."""
    is_own = hasattr(value, "__dict__") and type(value).__module__.startswith("byzflow")
    is_frozen = dataclasses.is_dataclass(value) and value.__dataclass_params__.frozen
    yield f"{path} type", type(value)
    if isinstance(value, np.ndarray | torch.Tensor):
        yield path, np.asarray(value).tobytes()
    elif isinstance(value, str | int | float):
        yield path, repr(value)
    elif isinstance(value, set | frozenset | byzflow.Operator):
        yield path, value
    elif isinstance(value, Mapping | list | tuple):
        for key, entry in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from list_attributes(entry, f"{path}[{key}]", seen)
    elif is_own and not is_frozen and seen.setdefault(id(value), path) != path:
        yield path, seen[id(value)]
    elif is_own:
        for name in MADE_ON_FIRST_USE:
            hasattr(value, name)
        for name in sorted(vars(value).keys() - TRANSIENT):
            attribute = vars(value)[name]
            default = getattr(type(value), name, None)
            if type(attribute) is not type(default) or attribute != default:
                yield from list_attributes(attribute, f"{path}.{name}", seen)


def assert_pickle_is_whole(server):
    unpickler = ClassListingUnpickler(pickle.dumps(server))
    loaded = unpickler.load()
    assert unpickler.found <= PUBLIC
    assert make_verdict(loaded) == make_verdict(server)
    assert dict(list_attributes(loaded, "", {})) == dict(list_attributes(server, "", {}))
    return loaded


def test_the_classes_in_a_pickle_are_public():
    assert all(hasattr(byzflow, name) or hasattr(byzflow_flower, name) for name in PUBLIC - {"ActorPoolConfig"})


STRATEGIES = {
    "default": lambda folder: protect(),
    "named": lambda folder: Robust(FedAdam(fraction_evaluate=0.0), "centered_clipping(tau=10)", f=3, exclude_after=1),
    "validated": lambda folder: protect(server_loss=measure_distance, sizes="reported", trusted_nodes=[19]),
    "stored": lambda folder: protect(
        checkpoint=folder, keep_checkpoints=True, audit_file=folder / "audit.jsonl", node_names={10: "Leeds"}
    ),
    "sizes": lambda folder: protect("auto", f=3, sizes=dict.fromkeys(range(10, 20), 5), buffers="median"),
    "pool": lambda folder: protect(pool="thread:", sizes="latest"),
    "private": lambda folder: Robust(
        DifferentialPrivacyServerSideFixedClipping(FedAvg(fraction_evaluate=0.0), 0.0, 20.0, 10), "median", f=3
    ),
}


@pytest.mark.parametrize("name", STRATEGIES)
def test_a_pickled_strategy_names_only_public_classes_and_keeps_all_parts(name, tmp_path):
    strategy = STRATEGIES[name](tmp_path)
    train(strategy, fault=FAULTS["reversed"], rounds=5)
    loaded = assert_pickle_is_whole(strategy)
    assert get_run(loaded).rule == get_run(strategy).rule
    assert (loaded.f, loaded.operator, loaded.audit) == (strategy.f, strategy.operator, strategy.audit)
    assert (get_run(loaded).receiver.pool is None) == (name != "pool")


def run_server(server, rounds, model=START, first=1, sites=10):
    for number in range(first, first + rounds):
        replies = {f"site {site}": make_reply(model, site, number, FAULTS["reversed"]) for site in range(sites)}
        model = server.aggregate(replies, start=model).value
    return model


@pytest.mark.parametrize(
    "options", [{}, {"server_loss": measure_distance}, {"aggregator": "krum"}, {"pool": "thread:"}], ids=",".join
)
@pytest.mark.parametrize("sites", [10, 60])
def test_a_pickled_server_names_only_public_classes_and_goes_on_alike(options, sites):
    server = RobustServer(**options)
    model = run_server(server, 5, sites=sites)
    loaded = assert_pickle_is_whole(server)
    results = [run_server(host, 3, model, 6, sites)["w"].tobytes() for host in (server, loaded)]
    assert results[0] == results[1]


class LoadsItself:
    def __setstate__(self, state):
        vars(self).update(state)


class OwnServer(LoadsItself, RobustServer):
    _host = "Leeds"


class OwnStrategy(LoadsItself, Robust):
    pass


def test_a_subclass_may_load_its_pickle_without_its_base():
    server = OwnServer()
    run_server(server, 4)
    strategy = OwnStrategy(FedAvg(fraction_evaluate=0.0))
    train(strategy, fault=FAULTS["reversed"], rounds=4)
    for host in server, strategy:
        assert len(make_verdict(copy.deepcopy(host)).suspects) == 3


def test_a_large_federation_is_pickled_with_public_classes():
    strategy = protect()
    train(strategy, examples=(10,) * 60, rounds=4)
    strategy.history = strategy.audit
    loaded = assert_pickle_is_whole(strategy)
    assert loaded.history is loaded.audit


def test_a_shallow_copy_shares_the_run():
    strategy = protect()
    train(copy.copy(strategy), rounds=2)
    assert len(strategy.audit) == 2


class StrictInSecondRound(Robust):
    def configure_train(self, server_round, *arguments):
        messages = super().configure_train(server_round, *arguments)
        if server_round == 2:
            self.f = 4
            self.operator = byzflow.parse("trimmed_mean", f=4)
        return messages


def test_what_a_subclass_assigns_holds_for_one_round():
    inner = FedAvg(fraction_evaluate=0.0)
    inner.f = "its own"
    strategy = StrictInSecondRound(inner, "trimmed_mean", f=1)
    train(strategy, rounds=3)
    assert [audit.basis["f"] for audit in strategy.audit] == [1, 4, 1]
    assert [audit.operator for audit in strategy.audit] == [f"trimmed_mean(f={f})" for f in (1, 4, 1)]
    assert (strategy.f, inner.f) == (1, "its own")


@dataclasses.dataclass
class WithFields(Robust):
    inner: FedAvg
    f: int | None = None
    operator: str = "auto"
    rule: str = "its own"

    def __post_init__(self):
        super().__init__(self.inner, self.operator, f=self.f)


def test_the_own_attributes_of_a_subclass_do_not_reach_the_receiver():
    strategies = WithFields(FedAvg(fraction_evaluate=0.0)), protect()
    for strategy in strategies:
        train(strategy, fault=FAULTS["reversed"], rounds=4)
    assert [audit.weights for audit in strategies[0].audit] == [audit.weights for audit in strategies[1].audit]
    loaded = copy.deepcopy(strategies[0])
    assert (loaded.f, loaded.operator, loaded.rule) == (None, "auto", "its own")


def test_both_servers_warn_once_that_they_hardly_learn_from_a_node(caplog):
    def reply(start, site, number):
        return make_reply(start, site, number, steps=1.3 if site == 9 else 1)

    server = RobustServer("multi_krum", f=1)
    with caplog.at_level(logging.WARNING):
        train(protect("multi_krum", f=1), reply, rounds=21)
        for number in range(1, 22):
            server.aggregate({10 + site: reply(START, site, number) for site in range(10)}, start=START)
    lines = [record.getMessage() for record in caplog.records if "its weight is near 0" in record.getMessage()]
    assert [line.removeprefix("aggregate_train: ") for line in lines] == 2 * [lines[-1]]
    assert "round 10" in lines[0]
    assert "node 19" in lines[0]
