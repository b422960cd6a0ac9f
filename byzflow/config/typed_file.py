"""Typed values from TOML, YAML or JSON files. Every error names the file, the key and the next step."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, TypeVar, get_args, get_origin

import msgspec

from byzflow.common import text_files
from byzflow.errors import ByzflowError, SpecError, did_you_mean

T = TypeVar("T")
LARGEST = 1 << 20  # bytes: a larger file is no configuration written by hand
DEEPEST = 50  # levels of nested values
TWICE = "stands twice: put its values in one place"
LONG_KEY = re.compile(
    rf"""(?:^|[\[{{,])[ \t]*+(?:(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){{{DEEPEST}}}""",
    re.MULTILINE,
)
"""A key of TOML with too many dots. The parser's time and memory grow with the square of their number."""
Key = str | int


def read(path: str | Path) -> dict[str, Any]:
    """Return the keys and values of a file, whose name ends in .toml, .yaml, .yml or .json.

    Raises SpecError with file, line and column if the file cannot be read. YAML needs PyYAML.
    """
    path = Path(path)
    readers = {".toml": _toml, ".yaml": _yaml, ".yml": _yaml, ".json": _json}
    reader = readers.get(path.suffix.lower())
    if not path.exists():
        raise SpecError(f"{path} cannot be read: No such file or directory")
    if reader is None:
        raise SpecError(f"{path}: a configuration ends in {', '.join(readers)}, not {path.suffix or 'nothing'}")
    try:
        data = reader(text_files.text(path, LARGEST), path)
    except RecursionError:
        raise SpecError(f"{path}: nested too deep") from None
    except ValueError as error:
        if isinstance(error, SpecError):
            raise
        raise SpecError(f"{path} has an invalid value: {str(error).partition(';')[0]}") from None  # 5,000 digits
    _check_depth(data, path)
    if not isinstance(data, dict):
        raise SpecError(f"{path} must hold keys and values at its top, got {type(data).__name__}")
    return data


def typed(data: Mapping[str, Any], kind: type[T], source: str | Path) -> T:
    """Convert data to a struct of this type. Raises SpecError with `source`, the key and the valid values."""
    for keys, known in _unknown(data, kind):
        raise fault(source, keys, f"unknown key; {did_you_mean(str(keys[-1]), known)}")
    try:
        return msgspec.convert(data, kind, str_keys=True)
    except msgspec.ValidationError as error:
        what, _, where = str(error).partition(" - at `")
        keys = _keys(where.rstrip("`"))
        raise fault(source, keys, _told(what, _at(data, keys), kind, keys)) from None


@contextmanager
def at(key: str) -> Iterator[None]:
    """Add a key to the errors of the block that do not begin with it."""
    try:
        yield
    except ByzflowError as error:
        told = str(error)
        raise SpecError(told if told.startswith(f"{key}:") else f"{key}: {told}") from error


def fault(source: str | Path, keys: Sequence[Key], what: str) -> SpecError:
    """Return an error about a key. If the source is the Path of a YAML file, it also names the line."""
    line = _line(source, keys) if isinstance(source, Path) and source.suffix.lower() in (".yaml", ".yml") else 0
    return SpecError(f"{source}{f', line {line}' if line else ''}: {shown(keys)}: {what}")


def shown(keys: Sequence[Key]) -> str:
    """Return a path in its usual form, such as `nodes.roles` or `workers[2].id`."""
    return "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in keys).lstrip(".") or "the file"


@cache
def fields_of(kind: Any) -> dict[str, msgspec.structs.FieldInfo]:
    """Return the fields of a struct by their names in files, or nothing for other types."""
    found = _struct(kind)
    return {} if found is None else {field.encode_name: field for field in msgspec.structs.fields(found)}


def _check_depth(data: Any, path: Path) -> None:
    """Raise SpecError for values that are nested too deep for code that visits them by recursion."""
    level = [data]
    for _ in range(DEEPEST + 1):
        groups = (
            value.values() if isinstance(value, dict) else value for value in level if isinstance(value, dict | list)
        )
        level = [value for group in groups for value in group]
    if level:
        raise SpecError(f"{path}: nested deeper than {DEEPEST} levels")


def _toml(text: str, path: Path) -> Any:
    if key := LONG_KEY.search(text):
        line = text.count("\n", 0, key.start()) + 1
        raise SpecError(f"{path}, line {line}: a key is nested deeper than {DEEPEST} levels: write fewer dots")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        what, _, where = str(error).partition(" (at ")
        place = f", {where.rstrip(')')}" if where else ""
        step = "; write paths of Windows in 'single quotes'" if "hex value" in what or "Unescaped" in what else ""
        raise SpecError(f"{path}{place}: not TOML: {what[:1].lower() + what[1:]}{step}") from None


def _yaml(text: str, path: Path) -> Any:
    try:
        import yaml  # type: ignore[import-untyped, unused-ignore]
    except ImportError:
        raise SpecError(f"{path} is YAML, which needs PyYAML: pip install pyyaml; JSON works without it") from None
    try:
        _within_bounds(text, path, yaml)
        return yaml.load(text, Loader=_yaml_loader())
    except SpecError:
        raise
    except ValueError as error:  # such as an invalid date
        raise SpecError(f"{path}: not YAML that can be read: {error}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = "" if mark is None else f", line {mark.line + 1}, column {mark.column + 1}"
        raise SpecError(f"{path}{where}: not YAML: {getattr(error, 'problem', None) or type(error).__name__}") from None


@cache
def _yaml_loader() -> Any:
    """Return a safe loader for which 1e-3 is a number, as in YAML 1.2, and a key that stands twice an error."""
    import yaml

    class Loader(yaml.SafeLoader):  # type: ignore[misc, unused-ignore]
        def construct_mapping(self, node: Any, deep: bool = False) -> Any:
            names = set()
            for name, _ in node.value:
                if isinstance(name, yaml.ScalarNode) and name.value in names:
                    raise yaml.MarkedYAMLError(problem=f"{name.value} {TWICE}", problem_mark=name.start_mark)
                names.add(name.value if isinstance(name, yaml.ScalarNode) else id(name))
            return super().construct_mapping(node, deep)

    exponent = re.compile(r"[-+]?[0-9][0-9_]*(\.[0-9_]*)?[eE][-+]?[0-9]+")
    Loader.add_implicit_resolver("tag:yaml.org,2002:float", exponent, list("-+0123456789"))
    return Loader


def _within_bounds(text: str, path: Path, yaml: Any) -> None:
    """Raise SpecError for aliases, by which nine lines can become 10^9 values, and for data that is nested too deep."""
    depth = 0
    for event in yaml.parse(text, Loader=yaml.SafeLoader):  # yields events one by one, and builds no values yet
        if isinstance(event, yaml.AliasEvent):
            raise SpecError(f"{path}, line {event.start_mark.line + 1}: *{event.anchor} is an alias: write it out")
        if isinstance(event, yaml.CollectionStartEvent):
            depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        if depth > DEEPEST:
            raise SpecError(f"{path}, line {event.start_mark.line + 1}: nested deeper than {DEEPEST} levels")


def _line(path: Path, keys: Sequence[Key]) -> int:
    """Return the line, from 1, of the last of these keys that exists, or 0."""
    import yaml

    node, line = yaml.compose(text_files.text(path, LARGEST), Loader=yaml.SafeLoader), 0
    for key in keys:
        if isinstance(node, yaml.MappingNode):
            found = [(name, value) for name, value in node.value if name.value == str(key)]
            if not found:
                break
            line, node = found[-1][0].start_mark.line + 1, found[-1][1]
        elif isinstance(node, yaml.SequenceNode) and isinstance(key, int) and key < len(node.value):
            node = node.value[key]
            line = node.start_mark.line + 1
        else:
            break
    return line


def _json(text: str, path: Path) -> Any:
    def table(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for key, value in pairs:
            if key in found:
                raise SpecError(f"{path}: {key} {TWICE}")
            found[key] = value
        return found

    try:
        return json.loads(text, object_pairs_hook=table)
    except json.JSONDecodeError as error:
        raise SpecError(f"{path}, line {error.lineno}, column {error.colno}: not JSON: {error.msg}") from None


def _unknown(data: Any, kind: Any, at: tuple[Key, ...] = ()) -> Iterator[tuple[list[Key], list[str]]]:
    """Yield the path of each unknown key, with the names that are valid there."""
    fields = fields_of(kind)
    if isinstance(data, Mapping) and (each := _value_of(kind)) is not None:
        for key, value in data.items():
            yield from _unknown(value, each, (*at, str(key)))
    elif isinstance(data, Mapping) and fields:
        for key, value in data.items():
            if key not in fields:
                yield [*at, str(key)], list(fields)
            else:
                yield from _unknown(value, fields[key].type, (*at, key))
    elif isinstance(data, list) and fields:
        for place, each in enumerate(data):
            yield from _unknown(each, kind, (*at, place))


def _value_of(kind: Any) -> Any:
    """Return the type of a dictionary's values, or None for another type."""
    kinds = (kind, *get_args(kind))
    return next((get_args(each)[1] for each in kinds if get_origin(each) is dict), None)


def _struct(kind: Any) -> type[msgspec.Struct] | None:
    """Return the struct in a type such as `Server | None` or `tuple[Worker, ...]`, or None."""
    for each in (kind, *get_args(kind)):
        if isinstance(each, type) and issubclass(each, msgspec.Struct):
            return each
    return None


def _keys(path: str) -> list[Key]:
    """Split a path in msgspec's form, such as `$.workers[0].id`. It writes [...] for an unknown index."""
    parts = path.removeprefix("$").replace("[", ".").replace("]", "").split(".")
    return [int(part) if part.isdigit() else part for part in parts if part]


def _at(data: Any, keys: Sequence[Key]) -> Any:
    for key in keys:
        try:
            data = data[key]
        except (KeyError, IndexError, TypeError):
            return None
    return data


def _told(what: str, value: Any, kind: Any, keys: Sequence[Key]) -> str:
    """Return msgspec's message with the value, and with all bounds or a suggestion if the type has them."""
    for key in (each for each in keys if isinstance(each, str)):
        field = fields_of(kind).get(key)
        kind = None if field is None else field.type
    parts = list(_parts(kind))
    words = [each for each in parts if isinstance(each, str) and each]
    numbers = [each for each in parts if isinstance(each, int)]
    if what.startswith("Invalid enum") and words:
        return f"no such choice {value!r}; {did_you_mean(str(value), words)}"
    if what.startswith("Invalid enum") and numbers:
        return f"must be {' or '.join(map(str, numbers))}, got {value!r}"
    signs = {"ge": ">=", "gt": ">", "le": "<=", "lt": "<"}
    bounds = [
        f"{sign} {bound}"
        for meta in parts
        for name, sign in signs.items()
        if isinstance(meta, msgspec.Meta) and (bound := getattr(meta, name)) is not None
    ]
    if bounds and ("` >" in what or "` <" in what):
        what = f"Expected {' and '.join(dict.fromkeys(bounds))}"
    expected = what.partition(", got ")[0].replace("Expected ", "must be ").replace("`", "").replace("| null", "")
    expected = expected.replace("must be array", "must be a list")
    return f"{expected.strip()}, got {value!r}" if what.startswith("Expected") else what[:1].lower() + what[1:]


def _parts(kind: Any) -> Iterator[Any]:
    """Yield all that a type is made of: types, bounds, and the words of a Literal."""
    for each in get_args(kind):
        yield each
        yield from _parts(each)
