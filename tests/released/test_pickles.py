"""Each class that a release let users hold opens from its pickle, and then works."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import io
import json
import pickle
import sys
import warnings
from functools import cache
from pkgutil import resolve_name

import pytest

import byzflow
from byzflow.actors.process import ProcessBackend
from byzflow.common.renamed import PICKLED_CLASSES
from byzflow.errors import UnknownOperator
from byzflow.federation import Supervision
from byzflow_flower.robust.strategy import get_run
from tests.released.releases import FOLDER, RELEASES, import_program

ACCEPTED = {
    "they hold a socket, a thread, a lock or an open file, which pickle refuses": (
        "TcpNetwork _Line SocketLink Hub Host ExecutionSession RoundFile CsvFile"
    ),
    "they are parts of a running federation, pool or training": (
        "Federation GossipTraining ParameterServer PeerToPeer Monitor TopologyManager MeshRemoteContext Member "
        "Participant NodeContext NodeAggregator Outcome AdversaryView Run RoundBarrier LocalNetwork NodeMailbox "
        "Together ActorPool Worker OperatorExecutor NodeScheduler BufferAgreement GradientBuffer Slot QuietTrainers"
    ),
    "they live only within a round or an aggregation of 843d8bb": (
        "Envelope Mixed byzflow.gossip.effects:Heard byzflow.gossip.mailbox:Mailbox"
    ),
    "they are abstract bases of operators": "Fitted ToReceiver Bounded FromReference OwnRow",
    "it is a warning, which no stored file holds": "LoweredF",
    "pickle calls their constructor": "NonFiniteRows UnknownOperator",
}
"""Reason -> classes whose pickles need no migration, or are not promised."""
list_attributes = cache(import_program(FOLDER / "classes.py").list_attributes)


@pytest.fixture(scope="module")
def held_objects():
    module = import_program(FOLDER / "held_objects.py")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("held_objects", module.__name__):  # the pickles name its classes
            patch.setitem(sys.modules, name, module)
        yield module


def describe_unpickling_problem(name, attributes):
    """Return why an instance with these attributes would not open today, or would lack one; "" if it is fine."""
    try:
        cls = resolve_name(name)
    except (ImportError, AttributeError):
        return "add a row to PICKLED_CLASSES"
    if not isinstance(cls, type):
        return "is no class"
    today = list_attributes(cls)
    if hasattr(cls, "__struct_fields__") or issubclass(cls, tuple):
        return "" if today[: len(attributes)] == attributes else "is stored by position: add fields at the end"
    if dataclasses.is_dataclass(cls) and "__slots__" in vars(cls):
        return "" if today == attributes else "is stored by position, without defaults"
    if any("__setstate__" in vars(base) for base in cls.__mro__ if base.__module__.startswith("byzflow")):
        return ""  # the real pickles test that method
    added = [attribute for attribute in today if attribute not in attributes and not hasattr(cls, attribute)]
    return f"needs a class default or `make_setstate` for {', '.join(added)}" if added else ""


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_each_released_class_is_found_and_gets_its_new_attributes():
    faults = {}
    for name, attributes in json.loads((FOLDER / "classes.json").read_text()):
        if fault := describe_unpickling_problem(name, attributes):
            faults[name] = fault
    accepted = {name for names in ACCEPTED.values() for name in names.split()}
    remaining = [
        f"{name}: {fault}" for name, fault in faults.items() if accepted.isdisjoint((name, name.split(":")[1]))
    ]
    assert not remaining, "\n".join(remaining)


def test_each_row_for_pickles_leads_to_a_class():
    for old, new in PICKLED_CLASSES.items():
        module, _, name = old.rpartition(".")
        assert isinstance(resolve_name(new), type)
        assert resolve_name(f"{module}:{name}") is resolve_name(new)


def wrap_floats_in_approx(value):
    if isinstance(value, list):
        return [wrap_floats_in_approx(part) for part in value]
    return pytest.approx(value, rel=1e-3, abs=1e-5) if isinstance(value, float) else value


class ObjectCollectingPickler(pickle.Pickler):
    """Collects all objects of byzflow in a pickle, also the private ones."""

    def __init__(self, file):
        super().__init__(file)
        self.parts = []

    def persistent_id(self, part):
        if type(part).__module__.startswith("byzflow"):
            self.parts.append(part)


@pytest.mark.medium
@pytest.mark.parametrize("release", RELEASES)
def test_pickles_open_without_a_warning_and_work_as_in_their_release(release, held_objects, subtests):
    for name, (data, expected) in held_objects.read_objects(FOLDER / release).items():
        with subtests.test(name), warnings.catch_warnings():
            instance = pickle.loads(data)
            warnings.simplefilter("ignore")
            make, use = held_objects.find_functions(name)
            repr(instance)
            collector = ObjectCollectingPickler(file := io.BytesIO())
            collector.dump(instance)
            for part in collector.parts:
                lacking = {attribute for attribute in list_attributes(type(part)) if not hasattr(part, attribute)}
                assert not lacking, type(part)
            if name.startswith("operator ") or name in held_objects.CONSTANT:
                assert instance == make()
            instance = pickle.loads(file.getvalue())  # today's pickle of it opens, too
            assert held_objects.to_plain(use(instance)) == wrap_floats_in_approx(expected)


@pytest.mark.parametrize("release", RELEASES)
def test_a_strategy_of_the_older_api_guards_its_metric_function(release, held_objects):
    strategy = pickle.loads(held_objects.read_objects(FOLDER / release)["strategy of the older API"][0])
    assert strategy._inner.guard is get_run(strategy.robust).wrapped.guard


def test_an_empty_graph_builder_of_an_earlier_release_names_its_nodes():
    builder = pickle.loads(b"cbyzflow.graph.builder\nGraphBuilder\n)\x81}V_nodes\n]sb.")
    assert builder.input("rows").apply("median").apply("median").source == "median_2"


@pytest.mark.slow
def test_an_unstarted_backend_of_an_earlier_release_runs_a_call():
    state = {"_rpc": None, "_running": None, "_route": None, "_name": "", "threads": 1, "_process": None, "_pid": None}
    backend = object.__new__(ProcessBackend)
    vars(backend).update(state)

    async def call_worker():
        await backend.start("worker")
        try:
            return await backend.call(abs, (-3,))
        finally:
            await backend.close()

    assert asyncio.run(call_worker()) == 3


@pytest.mark.parametrize("load", [lambda data: pickle.loads(data), pickle._loads])
def test_a_deprecated_path_warns_in_a_program_and_not_in_a_pickle(load):
    assert load(b"cbyzflow.federation.supervision\nSupervision\n.") is Supervision
    with pytest.warns(DeprecationWarning, match="byzflow.federation.supervision.Supervision"):
        exec("import pickle; pickle.loads(b'N.'); from byzflow.federation.supervision import Supervision", {})


@pytest.mark.medium
def test_the_error_of_an_unknown_operator_is_pickled():
    with pytest.raises(UnknownOperator) as raised:
        byzflow.parse("mediam")
    for error_copy in (pickle.loads(pickle.dumps(raised.value)), copy.copy(raised.value)):
        assert (type(error_copy), error_copy.name, str(error_copy)) == (UnknownOperator, "mediam", str(raised.value))
