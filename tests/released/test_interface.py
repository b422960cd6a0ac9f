"""All public names, arguments, defaults, flags, keys and operators of released states still work."""

from __future__ import annotations

import inspect
import json
import re
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.common.renamed import MODULES, NAMES
from tests.released.members import list_members
from tests.released.record import remove_python_parameters
from tests.released.releases import FOLDER, RELEASES, ROOT, import_program

pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

# Breaks that stay, each with its reason. `*` stands for any text.
NEWER_KEYS = {
    "byzflow.config.config.Config(model): its default was ModelSection(*": "shows init_std and own_start too",
    "byzflow.config.config.Config(training): its default was TrainingSection(*": "shows three more keys",
    "byzflow.config.config.Config(metrics): its default was MetricsSection(*": "shows mean_of_last too",
}
ACCEPTED = {
    "0.13.0": {
        "byzflow_lightning.RobustGossip.on_train_batch_start(): is gone": "inherited from Callback, so super() works",
        "byzflow_lightning.RobustGossip.on_validation_*(): is gone": "the same",
    },
    "843d8bb": {
        "byzflow node*": "its options are taken by another command, see test_deprecated.py",
        "byzflow study*": "ends with a line that names `byzflow sweep study`",
        "byzflow run --sweep*": "ends with a line that names `byzflow sweep`",
        "entry point byzflow.commands: study*": "the same",
        "key defence.*": "read as aggregation.*, see test_deprecated.py",
        "key training.*: its default was*": "holds in files with [defence]; others follow from the exchange",
        "byzflow.Aggregation(*": "byzflow makes it, and programs read it by name",
        "byzflow.Streamed is a Arranged*": "the base was not public",
        "byzflow.actors.hub.Hub*": "a function that makes a Hub of today, with all its arguments",
        "byzflow.actors.Tile.run(*": "byzflow calls it, with the same arguments in the same places",
        "byzflow.federation.federation.Federation(*its default was*": "None and a path still mean what they meant",
        "byzflow.federation.nodes.HonestNode.local_update*": "it only raised an error; a subclass with it works",
        "byzflow.federation.parameter_server.ParameterServer*": "a function that makes ByzPy's, with all arguments",
        "byzflow.federation.peer_to_peer.PeerToPeer*": "the same",
        "byzflow.graph.ExecutionFuture*": "inherited from concurrent.futures.Future",
        "byzflow.graph.MessageAwareNodeScheduler(*": "taken by the scheduler that it extends",
        "byzflow.graph.Message*(sender)*": "an unknown sender is an empty text, as ids may be numbers",
        "byzflow.graph.OperatorExecutor(input_keys)*": "all inputs, of which there was one",
        "byzflow_compat.*": "follows ByzPy and Red",
        "byzflow_flower.Robust(buffer_names)*": "the same patterns, and lists of arrays are understood too",
        "byzflow_flower.Robust.resume*": "found when it is called, if the wrapped strategy has no such name",
        "byzflow_flower.Robust.save*": "the same",
        "byzflow_flower.Robust.start(*": "takes the same, with its names shown",
        "byzflow_flower.mix(buffer_names)*": "f stands before it, as in all other calls",
        "byzflow_lightning.RobustDDP(trust)*": "was the fourth argument, behind one that has no effect any more",
        "byzflow_lightning.RobustDDP.*": "a strategy does it now; Lightning alone called them",
        "byzflow_lightning.VirtualWorkers(f)*": "means the same, and an attack without f is told",
    },
    "7c9663f": {
        "byzflow*Federation(checkpoint): its default was Checkpoint(*": "means the same, and shows one more setting",
    },
    "0.2.0": {
        "byzflow_lightning.client_app(proximal): its default was True*": "None means the same, and warns once",
        "byzflow.config.config.Config(data): its default was DataSection(*": "shows one more key, data.min_rows",
        "byzflow.config.config.Config(federation): its default was FederationSection(*": "shows two more keys",
        **NEWER_KEYS,
    },
    "0.3.0": {
        **NEWER_KEYS,
        "byzflow.config.config.Config(data): its default was DataSection(*": "shows data.person and data.inputs too",
        "byzflow.config.config.Config(federation): its default was FederationSection(*": "shows two more keys",
    },
    "0.4.0": {
        "byzflow.config.config.Config(data): its default was DataSection(*": "shows the new keys split and screening",
        "byzflow.config.config.Config(federation): its default was FederationSection(*": "shows trusted_nodes too",
    },
    "0.5.0": {
        "byzflow.config.config.Config(federation): its default was FederationSection(*": "shows trusted_nodes too",
    },
    "0.6.0": {"byzflow_lightning.RobustReducer is a ReducerRule*": "the base was not public"},
}
for _release in ("843d8bb", "7c9663f", "085cdee", *(f"0.{minor}.0" for minor in range(2, 10))):
    ACCEPTED.setdefault(_release, {})["byzflow_flower.*Robust(buffers): its default was*"] = "None means the same"
for _minor in range(4, 12):
    ACCEPTED.setdefault(f"0.{_minor}.0", {})["byzflow_lightning.RobustDDP(allow_single_device): its default was*"] = (
        "None also allows a fit without f, which raised an error"
    )


@pytest.fixture(scope="module")
def interface_tool() -> ModuleType:
    """The program that lists an interface. It asks `byzflow list` in this process, where torch is loaded already."""
    module = import_program(FOLDER / "interface.py")
    module.listed = read_cli_listing
    return module


def read_cli_listing(*words: str) -> Any:
    result = CliRunner().invoke(group, ["list", *words, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.fixture(scope="module")
def commands_keys_and_operators(interface_tool: ModuleType) -> dict[str, list[Any]]:
    """Commands, keys, operators and entry points: the same for all releases."""
    return dict(interface_tool.rest())


def is_renamed_argument(difference: str) -> bool:
    """Whether a break is an argument that `accept_old_arguments` translates, or its new name."""
    match = re.fullmatch(r"([\w.]+)\((\w+)\): is (gone|new and required)", difference)
    try:
        function: Any = resolve_name(match[1] if match else "")
    except (ImportError, AttributeError, ValueError):
        return False
    names = getattr(function.__init__ if isinstance(function, type) else function, "successors", {})
    return match is not None and match[2] in (names if match[3] == "gone" else names.values())


def follow_moved_class(path):
    """Return today's path of a class that a default prints. The rest of the default must be the same."""
    module, _, name = path[0].rpartition(".")
    return f"{MODULES[module]}.{name}" if module in MODULES else path[0]


@pytest.mark.parametrize("release", RELEASES)
def test_a_release_is_not_broken(
    release: str, interface_tool: ModuleType, commands_keys_and_operators: dict[str, list[Any]]
) -> None:
    listing = (FOLDER / release / "interface.json").read_text(encoding="utf-8")
    before = json.loads(re.sub(r"(?<=<class ')[\w.]+", follow_moved_class, listing))
    now = dict(commands_keys_and_operators)
    for name in before["names"]:
        try:
            now |= dict(interface_tool.named(name))
        except (ImportError, AttributeError):
            continue  # `breaks` tells it
    listed_twice = {name for name in before["interface"] if f"{name} VALUE" in before["interface"]}
    differences = [
        difference
        for difference in interface_tool.breaks(before["interface"], now)
        if difference.partition(":")[0] not in listed_twice
    ]
    differences = [difference for difference in differences if not is_renamed_argument(difference)]
    accepted = ACCEPTED.get(release, {})
    assert [
        difference for difference in differences if not any(fnmatchcase(difference, line) for line in accepted)
    ] == []
    assert [
        line for line in accepted if not any(fnmatchcase(difference, line) for difference in differences)
    ] == []  # all are needed


def test_a_record_lists_the_parameters_of_functions_but_not_of_type_aliases_or_enums(tmp_path):
    names = alias, enum, function = "byzflow.gram.Floats", "byzflow.operators.Source", "byzflow.aggregate"
    removed = [f"{alias}(*)", f"{alias}(**)", f"{enum}()", f"{enum}(boundary)"]
    kept = [f"{alias}()", f"{enum} is a Enum", f"{function}(**)"]
    listing = tmp_path / "interface.json"
    listing.write_text(json.dumps({"names": names, "interface": dict.fromkeys(removed + kept)}, indent=0))
    remove_python_parameters(listing)
    assert list(json.loads(listing.read_text())["interface"]) == kept


def find_unlisted_members(interface: ModuleType, reference: str) -> list[str]:
    """Return the members of public classes that 0.4.0 lacks, and that the reference does not list as `Class.member`."""
    lines = Path(__file__).with_name("members_0.4.0.txt").read_text(encoding="utf-8").splitlines()
    released = {name: members for name, *members in map(str.split, lines)}
    known: dict[type, set[str]] = {}
    for name in sorted({*released, *re.findall(r"^   (byzflow[\w.]+)$", reference, re.MULTILINE)}):
        if inspect.isclass(cls := interface.thing(name)):
            written = re.findall(rf"`(?:{re.escape(name)}|{cls.__name__})\.(\w+)[`(]", reference)
            known.setdefault(cls, set()).update(released.get(name, ()), written)
    return sorted(
        f"{cls.__module__}.{cls.__name__}.{member}"
        for cls in known
        for member in list_members(cls).difference(*(known.get(base, ()) for base in cls.__mro__))
    )


@pytest.fixture(scope="module")
def api_reference() -> str:
    return "".join(page.read_text(encoding="utf-8") for page in sorted((ROOT / "docs").glob("api*.md")))


def test_the_reference_lists_each_new_member(interface_tool: ModuleType, api_reference: str) -> None:
    unlisted = find_unlisted_members(interface_tool, api_reference)
    assert unlisted == [], "a release freezes these: make each private, or write `Class.member` into docs/api*.md"


@pytest.mark.parametrize(
    "member", [read_cli_listing, property(read_cli_listing), 3], ids=["method", "property", "attribute"]
)
def test_a_new_member_is_found(
    member: Any, interface_tool: ModuleType, api_reference: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("byzflow.ledger.Ledger.planted", member, raising=False)
    assert "byzflow.ledger.Ledger.planted" in find_unlisted_members(interface_tool, api_reference)
    assert "byzflow.ledger.Ledger.planted" not in find_unlisted_members(
        interface_tool, f"{api_reference} `Ledger.planted`"
    )


def test_an_attribute_of_the_instances_is_a_member() -> None:
    backend = resolve_name("byzflow.actors.tcp.TcpBackend")
    assert "hub" in list_members(backend) - set(dir(backend))


def test_old_names_have_successors() -> None:
    for old, new in MODULES.items():
        successor = import_module(new)
        for name, value in vars(successor).items():
            if callable(value) and not name.startswith("_") and f"{old}.{name}" not in NAMES:
                assert getattr(import_module(old), name) is value
    for old, new in NAMES.items():
        assert resolve_name(old) is resolve_name(new)
