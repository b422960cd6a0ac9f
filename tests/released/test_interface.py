"""All public names, arguments, defaults, flags, keys and operators of the latest release still work."""

import inspect
import json
import re
from fnmatch import fnmatchcase
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from tests.released.members import list_members
from tests.released.record import remove_python_parameters
from tests.released.releases import FOLDER, LATEST_RELEASE, ROOT, import_program

pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

# Breaks that stay, each with its reason. `*` stands for any text.
ACCEPTED: dict[str, str] = {
    "byzflow.config.config.Config(federation): its default was FederationSection(*": "shows readmit too",
    "byzflow.*Peer.round(): is gone": "it is an int as before: the record took its descriptor for a method",
}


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
    """Commands, keys, operators and entry points."""
    return dict(interface_tool.rest())


def test_the_latest_release_is_not_broken(
    interface_tool: ModuleType, commands_keys_and_operators: dict[str, list[Any]]
) -> None:
    before = json.loads((FOLDER / LATEST_RELEASE / "interface.json").read_text(encoding="utf-8"))
    now = dict(commands_keys_and_operators)
    for name in before["names"]:
        try:
            now |= dict(interface_tool.named(name))
        except ImportError, AttributeError:
            continue  # `breaks` tells it
    listed_twice = {name for name in before["interface"] if f"{name} VALUE" in before["interface"]}
    differences = [
        difference
        for difference in interface_tool.breaks(before["interface"], now)
        if difference.partition(":")[0] not in listed_twice
        and not difference.endswith("<dataclasses._MISSING_TYPE object>, is MISSING")  # as Python 3.15 prints it
    ]
    assert [difference for difference in differences if not any(fnmatchcase(difference, x) for x in ACCEPTED)] == []
    assert [line for line in ACCEPTED if not any(fnmatchcase(difference, line) for difference in differences)] == []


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
