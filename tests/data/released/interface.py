"""Lists the public interface of the installed byzflow, and finds what a later release breaks.

    python interface.py write FILE CHECKOUT    list it; CHECKOUT has the documentation that says what is public
    python interface.py check FILE ...         exit code 1, and a line for each new break; additions are fine

A listing is flat: what may be used -> [its place among the positional arguments or null, its default or "required"].
Public is what a user can know of: the names in docs/api*.md, in `__all__` of a package, and in the imports that README,
docs, examples and templates show; with the public methods, and the attributes that docstrings tell. Then commands with
their options, keys of configuration files, operators with their parameters, and entry points.

No break: an argument that byzflow takes by its old name too, and a default that shows further settings. Not new: the
lines of known_breaks.txt beside a listing, which a later release has already.
"""

from __future__ import annotations

import ast
import doctest
import inspect
import json
import re
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import GenericAlias
from typing import Any

import click

Entry = tuple[str, list[Any]]
REQUIRED, PLAIN = "required", [None, None]
PACKAGES = [
    "byzflow",
    "byzflow.actors",
    "byzflow.federation",
    "byzflow.graph",
    "byzflow.learning",
    "byzflow_flower",
    "byzflow_flower.mods",
    "byzflow_lightning",
    "byzflow_compat.byzpy",
    "byzflow_compat.red",
]
GROUPS = ("byzflow.commands", "byzflow.templates", "byzflow.remote", "lightning.pytorch.strategies")
EXTRAS = {"byzflow_flower": ["flwr"], "byzflow_lightning": ["flwr", "lightning"]}
"""Package -> what must be installed to see all its names."""


def public(checkout: Path) -> list[str]:
    """The names that a checkout's documentation, examples and templates show, and those in `__all__`."""
    found = {f"{package}.{name}" for package in PACKAGES for name in import_module(package).__all__}
    pages = [checkout / "README.md", *checkout.glob("docs/*.md")]
    for page in pages:
        text = page.read_text(encoding="utf-8")
        if page.name.startswith("api"):
            found |= set(re.findall(r"^   (byzflow[\w.]+)$", text, re.MULTILINE))
        for kind, code in re.findall(r"^```(python|pycon)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
            shown = "".join(each.source for each in doctest.DocTestParser().get_examples(code))
            found |= set(imported(code if kind == "python" else shown))
    for file in (*checkout.glob("examples/**/*.py"), *checkout.glob("*/**/templates/**/*.py")):
        found |= set(imported(file.read_text(encoding="utf-8")))
    return sorted(name for name in found if find_spec(name.partition(".")[0]))  # others are the examples' own


def imported(code: str) -> Iterator[str]:
    """The names of byzflow that a program imports."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.ImportFrom) and not node.level and (node.module or "").startswith("byzflow"):
            yield from (f"{node.module}.{each.name}" for each in node.names)


def thing(name: str) -> Any:
    """The object of a dotted name. Raises AttributeError or ImportError if it is gone."""
    home, _, last = name.rpartition(".")
    try:
        return getattr(import_module(home), last)
    except AttributeError:
        return import_module(name)


def calls(name: str, function: Callable[..., Any]) -> Iterator[Entry]:
    """A function or class, and its parameters."""
    yield f"{name}()", PLAIN
    if isinstance(function, GenericAlias):  # from Python 3.13 on, it has the signature of its class
        return
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return
    for place, each in enumerate(parameters):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield f"{name}({'*' if each.kind == each.VAR_POSITIONAL else '**'})", PLAIN
        elif each.name != "self" and not each.name.startswith("_"):
            default = REQUIRED if each.default is each.empty else told(each.default)
            yield f"{name}({each.name})", [None if each.kind == each.KEYWORD_ONLY else place, default]


def told(value: Any) -> str:
    """A default as text that does not change from run to run."""
    if inspect.isroutine(value) or inspect.isclass(value):
        return str(value.__qualname__)
    return re.sub(r" at 0x\w+", "", repr(value))


def named(name: str) -> Iterator[Entry]:
    """A public name, and what a class has: bases, methods, and the attributes that its docstring tells."""
    found = thing(name)
    if not callable(found):
        yield name, PLAIN
        return
    yield from calls(name, found)
    if not inspect.isclass(found):
        return
    ours = [each for each in found.__mro__ if each.__module__.startswith("byzflow")]
    yield from ((f"{name} is a {each.__name__}", PLAIN) for each in found.__mro__[1:] if each is not object)
    for member in sorted({key for each in ours for key in vars(each) if not key.startswith("_")}):
        value = inspect.getattr_static(found, member)
        if inspect.isroutine(value):
            yield from calls(f"{name}.{member}", getattr(found, member))
        else:
            yield f"{name}.{member}", PLAIN
    section = re.search(r"^Attributes\n-+\n(.*?)(^\S.*\n-+\n|\Z)", inspect.getdoc(found) or "", re.M | re.S)
    for names in re.findall(r"^([\w, ]+) : ", section[1] if section else "", re.M):
        yield from ((f"{name}.{each}", PLAIN) for each in names.split(", "))


def command(name: str, found: click.Command) -> Iterator[Entry]:
    """A command with its options, their values if they are few, and its arguments."""
    yield name, PLAIN
    if isinstance(found, click.Group):
        for each, inner in found.commands.items():
            yield from command(f"{name} {each}", inner)
    place = 0
    for each in found.params:
        default = REQUIRED if each.required else told(each.to_info_dict()["default"])
        default = "None" if "UNSET" in default.upper() else default
        if isinstance(each, click.Argument):
            yield f"{name} <{place}>", [place, default]
            place += 1
        for option in each.opts if isinstance(each, click.Option) else ():
            yield f"{name} {option}{'' if each.is_flag else ' VALUE'}", [None, default]
            for value in getattr(each.type, "choices", ()):
                yield f"{name} {option} {value}", PLAIN


def listed(*words: str) -> Any:
    """The JSON that `byzflow list` prints."""
    return json.loads(subprocess.run([sys.executable, "-m", "byzflow", "list", *words, "--json"], capture_output=True,
                                     text=True, check=True).stdout)  # fmt: skip


def rest() -> Iterator[Entry]:
    """Commands, keys, operators and entry points."""
    for point in entry_points(group="byzflow.commands"):
        yield from command(f"byzflow {point.name}", point.load())
    for each in listed("keys"):
        yield f"key {each['key']}", [None, each["default"]]
        if "," in each["type and range"]:
            yield from ((f"key {each['key']} = {value}", PLAIN) for value in each["type and range"].split(", "))
    for each in listed():
        for name in (each["name"], *each["aliases"]):
            yield f"{each['kind']} {name}", PLAIN
        for one in each["parameters"]:
            default = REQUIRED if one["required"] else one["default"]
            yield f"{each['kind']} {each['name']}({one['name']})", [None, default]
        yield from ((f"{each['kind']} {each['name']}, extra {extra}", PLAIN) for extra in each["extras"])
    for group in GROUPS:
        yield from ((f"entry point {group}: {point.name}", PLAIN) for point in entry_points(group=group))


def breaks(before: dict[str, list[Any]], now: dict[str, list[Any]]) -> Iterator[str]:
    """What is lost or changed, and new arguments that old programs do not give."""
    gone = [name[:-2] for name in before if name.endswith("()") and name not in now]
    told_by_it = tuple(f"{name}{more}" for name in gone for more in ("(", ".", " is"))
    for name, (place, default) in before.items():
        if name not in now:
            if not name.removesuffix("()").startswith(told_by_it):
                yield f"{name}: is gone"
            continue
        new_place, new_default = now[name]
        if place is not None and place != new_place:
            yield f"{name}: was positional argument {place}, is {'by name only' if new_place is None else new_place}"
        if default != REQUIRED and default != new_default:
            yield f"{name}: its default was {default}, is {new_default}"
    for name in sorted(now.keys() - before.keys()):
        parent = re.split(r"[(<]| --", name)[0].strip()
        if now[name][1] == REQUIRED and (parent in before or f"{parent}()" in before):
            yield f"{name}: is new and required"


def harmless(line: str, before: dict[str, list[Any]]) -> bool:
    """Whether a line of `breaks` stops no program."""
    if line.endswith(": is gone") and f"{line.removesuffix(': is gone')} VALUE" in before:
        return True  # the listing of 843d8bb has each option with a value twice; the line with VALUE counts
    if default := re.fullmatch(r".*: its default was (\w+\(.+)\), is (.*)", line):
        return default[2].startswith(f"{default[1]}, ")
    if argument := re.fullmatch(r"([\w.]+)\((\w+)\): is (gone|new and required)", line):
        try:
            called = resolve_name(argument[1])
        except (ImportError, AttributeError):
            return False
        successors = getattr(called.__init__ if inspect.isclass(called) else called, "successors", {})
        return argument[2] in (successors if argument[3] == "gone" else successors.values())
    return False


def new_breaks(file: Path, common: dict[str, list[Any]], unseen: tuple[str, ...]) -> Iterator[str]:
    """The breaks of a listing that no release has. `common` is `rest()`; the packages `unseen` are left out."""
    listing, now = json.loads(file.read_text(encoding="utf-8")), dict(common)
    before = {name: each for name, each in listing["interface"].items() if not name.startswith(unseen)}
    for name in listing["names"]:
        with suppress(ImportError, AttributeError):  # `breaks` tells it
            now |= dict(() if name.startswith(unseen) else named(name))
    notes = file.with_name("known_breaks.txt")
    known = notes.read_text(encoding="utf-8").splitlines() if notes.exists() else []
    for line in breaks(before, now):
        if line.partition(", is ")[0] not in known and not harmless(line, before):
            yield line


def main() -> None:
    what, file, *more = sys.argv[1:]
    if what == "write":
        names = public(Path(*more))
        found = {"names": names, "interface": dict([*(e for name in names for e in named(name)), *rest()])}
        lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(found["interface"].items())]
        text = f'{{"names": {json.dumps(names)},\n"interface": {{\n' + ",\n".join(lines) + "\n}}\n"
        Path(file).write_text(text, encoding="utf-8")
        print(f"{len(names)} public names, {len(lines)} lines")
        return
    warnings.simplefilter("ignore", DeprecationWarning)  # old names are asked for on purpose
    unseen = tuple(package for package, needed in EXTRAS.items() if not all(map(find_spec, needed)))
    for package in unseen:
        print(f"{package} is not compared: it needs {' and '.join(EXTRAS[package])}", file=sys.stderr)
    common, found = dict(rest()), dict[str, list[str]]()
    for each in map(Path, (file, *more)):
        for line in new_breaks(each, common, unseen):
            found.setdefault(line, []).append(each.resolve().parent.name)
    print("\n".join([*(f"{line} ({', '.join(releases)})" for line, releases in found.items()), f"{len(found)} breaks"]))
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
