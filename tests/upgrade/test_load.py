"""`byzflow.upgrade.load` and its tables. `tests/released/test_pickles.py` has the pickles of all releases."""

import io
import pickle
import subprocess
import sys
from importlib import import_module
from pkgutil import resolve_name

import pytest
import torch

import byzflow
from byzflow.errors import ActorError, GraphError, SpecError
from byzflow.federation import RoundReport, Supervision
from byzflow.graph import Message
from byzflow.upgrade.states import CORE_TABLES, INTEGRATIONS, OWN_CONVERTERS, import_tables, list_converters
from byzflow_compat.byzpy import OperatorExecutor

OLD_CLASS = b"cbyzflow.federation.supervision\nSupervision\n."
OLD_MESSAGE = {"message_type": "gradient", "payload": 3, "sender": None, "round": None}


def load(data):
    return byzflow.upgrade.load(io.BytesIO(data))


def pickle_with_state(cls, state):
    """Return the pickle of an instance with a state that its class no longer writes."""
    name = f"c{cls.__module__}\n{cls.__qualname__}\n".encode()
    return b"\x80\x02" + name + b")\x81" + pickle.dumps(state, 2)[2:-1] + b"b."


@pytest.mark.medium
@pytest.mark.parametrize("package", ["byzflow", *INTEGRATIONS])
def test_each_row_leads_to_a_class_or_module_of_today(package):
    tables = import_tables(package)
    for module in tables.MODULES.values():
        import_module(module)
    for path in tables.CLASSES.values():
        assert callable(resolve_name(path))


@pytest.mark.medium
@pytest.mark.parametrize(
    "module", [CORE_TABLES, *OWN_CONVERTERS.values(), *(f"{name}.upgrade" for name in INTEGRATIONS)]
)
def test_each_converter_is_found_for_its_class(module):
    for path, converter in import_module(module).CONVERTERS.items():
        cls = resolve_name(path)
        assert f"{cls.__module__}.{cls.__qualname__}" == path
        assert list_converters(cls)[0] is converter


def test_a_class_is_found_by_its_old_path():
    with pytest.raises(ModuleNotFoundError):
        pickle.loads(OLD_CLASS)
    assert load(OLD_CLASS) is Supervision
    assert load(b"cbyzflow.errors\nGraphCycle\n.") is GraphError
    assert load(b"cbyzflow.errors\nKeyFault\n.") is ActorError


@pytest.mark.parametrize("path", [b"byzflow.nowhere\nThing", b"byzflow.gossip\nThing", b"nowhere\nThing"])
def test_an_unknown_class_is_refused(path):
    with pytest.raises((ImportError, AttributeError), match=r"nowhere|Thing"):
        load(b"c" + path + b"\n.")


class PlainMessage(Message):
    pass


class BypassingMessage(Message):
    def __setstate__(self, state):
        vars(self).update(state, loads=state.get("loads", 0) + 1)


@pytest.mark.parametrize("cls", [Message, PlainMessage, BypassingMessage])
def test_a_subclass_is_converted_with_its_own_attributes(cls):
    message = load(pickle_with_state(cls, OLD_MESSAGE | {"note": "mine"}))
    assert (type(message), message.type, message.value, message.note) == (cls, "gradient", 3, "mine")
    assert "payload" not in vars(message)
    assert vars(message).get("loads", 1) == 1


def test_an_old_executor_gets_the_name_of_its_node():
    assert pickle.loads(pickle_with_state(OperatorExecutor, {"operator": None})).node_name == "result"


@pytest.mark.parametrize(
    "call",
    [
        lambda: byzflow.aggregate("mean", torch.ones(2, 2), rows=torch.ones(2, 2)),
        lambda: byzflow.aggregate("mean", torch.ones(2, 2), spec="median"),
        lambda: byzflow.attack("sign_flip", torch.ones(2, 2), f=1, spec="alie"),
        lambda: byzflow.Federation([], "star", defence="median"),
        lambda: byzflow.Federation([], "star", quorum=2),
        lambda: byzflow.AttackNode("sign_flip", step="honest_gradient"),
    ],
)
def test_a_removed_argument_is_an_error(call):
    with pytest.raises((TypeError, byzflow.ByzflowError), match=r"'?(rows|spec|defence|quorum|step)\b"):
        call()


@pytest.mark.parametrize("argument", ["checkpoint", "supervision"])
def test_a_text_in_the_place_of_settings_is_an_error(argument):
    nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), (torch.ones(2, 2), torch.arange(2))) for _ in range(3)]
    with pytest.raises(byzflow.ByzflowError, match=f"{argument}.*{argument.capitalize()}"):
        byzflow.Federation(nodes, "star", "median", **{argument: "run"})


def test_a_sink_of_metrics_in_old_settings_still_reports():
    sink = load(b"cbyzflow.federation.sinks\nLogMetrics\n)\x81.")
    rounds = []
    sink.log_metrics = rounds.append
    sink(RoundReport(3, 0.1, (0, 1), metrics={"loss": 0.5}))
    assert rounds[0]["loss"] == 0.5


@pytest.mark.parametrize("is_zip", [True, False])
def test_torch_uses_it_for_both_of_its_formats(is_zip, monkeypatch):
    file = io.BytesIO()
    old_module = "byzflow.federation.supervision"
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, old_module, sys.modules[Supervision.__module__])
        patch.setattr(Supervision, "__module__", old_module)
        saved = {"weight": torch.ones(2), "settings": Supervision(max_restarts=1)}
        torch.save(saved, file, _use_new_zipfile_serialization=is_zip)
    loaded = torch.load(io.BytesIO(file.getvalue()), pickle_module=byzflow.upgrade, weights_only=False)
    assert loaded["settings"] == saved["settings"]
    assert loaded["weight"].tolist() == [1, 1]


@pytest.mark.slow
def test_a_pickle_of_the_core_imports_no_integration():
    code = f"""
import io, sys, byzflow
byzflow.upgrade.load(io.BytesIO({OLD_CLASS!r}))
assert not sys.modules.keys() & {{"flwr", "lightning", *{INTEGRATIONS!r}}}
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def test_a_plan_keeps_the_path_by_which_pickles_name_it():
    step, plan = (pickle.loads(b"cbyzflow.engine.plan\n%b\n." % name) for name in (b"Pass", b"Plan"))
    expected = plan("median", 3, 10, (step("ranks", 160, 30, 0.5),))
    assert pickle.loads(pickle.dumps(expected)) == expected
    assert (step.__module__, plan.__module__) == ("byzflow.engine.plan", "byzflow.engine.plan")


def test_the_error_of_an_attack_without_a_gradient_opens_from_its_earlier_path():
    error = load(b"cbyzflow.learning.attacks.descent\nNoDescent\n(Vno loss\ntR.")
    assert (isinstance(error, SpecError), str(error)) == (True, "no loss")
