"""`byzflow.upgrade.load` opens the pickles of each release, and they work.

Plain `pickle.load` opens those of 0.15 and later. It opens an older one whole, or refuses it at once.
"""

import asyncio
import copy
import dataclasses
import io
import json
import pickle
import re
import sys
import warnings
from functools import cache, partial

import pytest
import torch

import byzflow
from byzflow.actors.process import ProcessBackend
from byzflow.errors import UnknownOperator
from byzflow.upgrade.states import list_converters, restore_state
from byzflow_flower.robust.strategy import get_run
from byzflow_lightning import RobustReducer
from tests.released.releases import FOLDER, RELEASES, import_program

ACCEPTED = {
    "they hold a socket, a thread, a lock or an open file, which pickle refuses": (
        "TcpNetwork _Connection _Line SocketLink Hub Host ExecutionSession RoundFile CsvFile"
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
FIRST_PLAIN_RELEASE = (0, 15)
list_attributes = cache(import_program(FOLDER / "classes.py").list_attributes)


@pytest.fixture(scope="module")
def held_objects():
    module = import_program(FOLDER / "held_objects.py")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("held_objects", module.__name__):  # the pickles name its classes
            patch.setitem(sys.modules, name, module)
        # Its `read_reducer` uses a name that the manual never had.
        patch.setattr(RobustReducer, "sound", property(lambda reducer: reducer.has_usable_gradient), raising=False)
        yield module


def load_upgraded(data):
    return byzflow.upgrade.load(io.BytesIO(data))


def load_plainly(load, release):
    """Return the result of a plain unpickler; None if it refuses the file of a release that may need the upgrade."""
    try:
        return load()
    except (ImportError, AttributeError) as error:
        is_old = "." not in release or tuple(map(int, release.split("."))) < FIRST_PLAIN_RELEASE
        if is_old and re.match("No module named 'byzflow|Can't get attribute .*'byzflow|module 'byzflow", str(error)):
            return None
        raise


def describe_unpickling_problem(name, attributes):
    """Return why an instance with these attributes would not open today, or would lack one; "" if it is fine."""
    try:
        cls = byzflow.upgrade.Unpickler(io.BytesIO()).find_class(*name.split(":"))
    except ImportError, AttributeError:
        return "add a row to CLASSES in the upgrade module"
    if not isinstance(cls, type):
        return "is no class"
    today = list_attributes(cls)
    if hasattr(cls, "__struct_fields__") or issubclass(cls, tuple):
        places = zip(attributes, today, strict=False)
        is_kept = len(today) >= len(attributes) and all(new in (old, f"_{old}") for old, new in places)
        return "" if is_kept else "is stored by position: add fields at the end, and make a removed one private"
    if dataclasses.is_dataclass(cls) and "__slots__" in vars(cls):
        return "" if today == attributes else "is stored by position, without defaults"
    setters = [vars(base).get("__setstate__") for base in cls.__mro__ if base.__module__.startswith("byzflow")]
    if list_converters(cls) or set(setters) - {None, restore_state}:
        return ""  # the real pickles test these functions
    filled = []
    if restore_state in setters and dataclasses.is_dataclass(cls):
        filled = [field.name for field in dataclasses.fields(cls) if field.default_factory is not dataclasses.MISSING]
    added = [name for name in today if name not in (*attributes, *filled) and not hasattr(cls, name)]
    return f"needs a class default or a converter for {', '.join(added)}" if added else ""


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


def copy_whole(instance):
    """Return a copy through today's pickle. No object of byzflow in it may lack an attribute."""
    collector = ObjectCollectingPickler(file := io.BytesIO())
    collector.dump(instance)
    for part in collector.parts:
        lacking = {attribute for attribute in list_attributes(type(part)) if not hasattr(part, attribute)}
        assert not lacking, type(part)
    return pickle.loads(file.getvalue())


@pytest.mark.medium
@pytest.mark.parametrize("loader", ["upgrade", "plain"])
@pytest.mark.parametrize("release", RELEASES)
def test_pickles_open_without_a_warning_and_work_as_in_their_release(release, loader, held_objects, subtests):
    for name, (data, expected) in held_objects.read_objects(FOLDER / release).items():
        with subtests.test(name), warnings.catch_warnings():
            if loader == "upgrade":
                instance = load_upgraded(data)
            elif (instance := load_plainly(partial(pickle.loads, data), release)) is None:
                continue
            warnings.simplefilter("ignore")
            if name == "operator validated_mean":
                name, expected = "operator vetted_mean", "vetted_mean"
            make, use = held_objects.find_functions(name)
            repr(instance)
            again = copy_whole(instance)
            if name in ("strategy", "strategy after a run"):  # its step averages by hand, which now needs that option
                get_run(again).wrapped.metrics = "median"
            if name.startswith("operator ") or name in held_objects.CONSTANT:
                assert instance == make()
            assert held_objects.to_plain(use(again)) == wrap_floats_in_approx(expected)


@pytest.mark.medium
@pytest.mark.parametrize("release", RELEASES)
def test_the_pickled_files_of_a_record_open_whole(release, subtests):
    for file in sorted((FOLDER / release).glob("meanings/*/*")):
        if file.suffix not in (".pickle", ".pt", ".ckpt"):
            continue
        data = file.read_bytes()
        if b"meanings." in data:  # it names a class of its program
            continue
        with subtests.test(f"{file.parent.name}/{file.name}"):
            if file.suffix == ".pickle":
                upgraded = load_upgraded(data)
                plain = load_plainly(partial(pickle.loads, data), release)
            else:
                upgraded = torch.load(file, pickle_module=byzflow.upgrade, weights_only=False)
                plain = load_plainly(partial(torch.load, file, weights_only=False), release)
            copy_whole([upgraded, plain])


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


@pytest.mark.medium
def test_the_error_of_an_unknown_operator_is_pickled():
    with pytest.raises(UnknownOperator) as raised:
        byzflow.parse("mediam")
    for error_copy in (pickle.loads(pickle.dumps(raised.value)), copy.copy(raised.value)):
        assert (type(error_copy), error_copy.name, str(error_copy)) == (UnknownOperator, "mediam", str(raised.value))
