"""Typed values from TOML, YAML or JSON files. Every error names the file, the key and the next step."""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, get_args, get_origin

import msgspec

from byzflow.common.files import text_files
from byzflow.errors import ByzflowError, SpecError, suggest_names

MAX_FILE_BYTES = 1 << 20  # a larger file is not a configuration written by hand
MAX_DEPTH = 50
DUPLICATE_KEY = "is a duplicate key: put its values in one place"
LONG_KEY = re.compile(
    rf"""(?:^|[\[{{,])[ \t]*+(?:(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){{{MAX_DEPTH}}}""",
    re.MULTILINE,
)
"""A key of TOML with too many dots. The parser's time and memory grow with the square of their number."""
YAML_SUFFIXES = (".yaml", ".yml")
Key = str | int


def read_config_file(path: str | Path) -> dict[str, Any]:
    """Return the keys and values of a file, whose name ends in .toml, .yaml, .yml or .json.

    Raises SpecError with file, line and column if the file cannot be read. YAML needs PyYAML.
    """
    path = Path(path)
    readers = {".toml": _parse_toml, ".yaml": _parse_yaml, ".yml": _parse_yaml, ".json": _parse_json}
    reader = readers.get(path.suffix.lower())
    if not path.exists():
        raise SpecError(f"{path} cannot be read: No such file or directory")
    if reader is None:
        raise SpecError(f"{path}: a configuration ends in {', '.join(readers)}, not {path.suffix or 'nothing'}")
    try:
        data = reader(text_files.read_file_text(path, MAX_FILE_BYTES), path)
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


def convert_to_struct[T](data: Mapping[str, Any], struct_type: type[T], source: str | Path) -> T:
    """Convert data to a struct of this type. Raises SpecError with `source`, the key and the valid values."""
    for keys, valid_keys in _find_unknown_keys(data, struct_type):
        raise make_key_error(source, keys, f"unknown key; {suggest_names(str(keys[-1]), valid_keys)}")
    try:
        return msgspec.convert(data, struct_type, str_keys=True)
    except msgspec.ValidationError as error:
        problem, _, location = str(error).partition(" - at `")
        keys = _split_error_path(location.rstrip("`"))
        message = _format_validation_error(problem, _get_nested_value(data, keys), struct_type, keys)
        raise make_key_error(source, keys, message) from None


@contextmanager
def prefix_errors(key: str) -> Iterator[None]:
    """Add a key to the errors of the block that do not begin with it."""
    try:
        yield
    except ByzflowError as error:
        message = str(error)
        raise SpecError(message if message.startswith(f"{key}:") else f"{key}: {message}") from error


def make_key_error(source: str | Path, keys: Sequence[Key], problem: str) -> SpecError:
    """Return an error about a key. If the source is the Path of a YAML file, it also names the line."""
    line = _find_yaml_line(source, keys) if isinstance(source, Path) and source.suffix.lower() in YAML_SUFFIXES else 0
    return SpecError(f"{source}{f', line {line}' if line else ''}: {format_key_path(keys)}: {problem}")


def format_key_path(keys: Sequence[Key]) -> str:
    """Return a path in its usual form, such as `nodes.roles` or `workers[2].id`."""
    return "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in keys).lstrip(".") or "the file"


@cache
def get_fields(annotation: Any) -> dict[str, msgspec.structs.FieldInfo]:
    """Return the fields that files may set in a struct, by their names there, or nothing for other types."""
    struct = _find_struct(annotation)
    fields = () if struct is None else msgspec.structs.fields(struct)
    return {field.encode_name: field for field in fields if " " not in field.encode_name}  # no key has a space


def _check_depth(data: Any, path: Path) -> None:
    """Raise SpecError for values that are nested too deep for code that visits them by recursion."""
    level = [data]
    for _ in range(MAX_DEPTH + 1):
        groups = (
            value.values() if isinstance(value, dict) else value for value in level if isinstance(value, dict | list)
        )
        level = [value for group in groups for value in group]
    if level:
        raise SpecError(f"{path}: nested deeper than {MAX_DEPTH} levels")


def _parse_toml(text: str, path: Path) -> Any:
    if key := LONG_KEY.search(text):
        line = text.count("\n", 0, key.start()) + 1
        raise SpecError(f"{path}, line {line}: a key is nested deeper than {MAX_DEPTH} levels: write fewer dots")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem, _, location = str(error).partition(" (at ")
        place = f", {location.rstrip(')')}" if location else ""
        advice = (
            "; write paths of Windows in 'single quotes'" if "hex value" in problem or "Unescaped" in problem else ""
        )
        raise SpecError(f"{path}{place}: invalid TOML: {problem[:1].lower() + problem[1:]}{advice}") from None


def _parse_yaml(text: str, path: Path) -> Any:
    try:
        import yaml  # type: ignore[import-untyped, unused-ignore]
    except ImportError:
        raise SpecError(f"{path} is YAML, which needs PyYAML: pip install pyyaml; JSON works without it") from None
    try:
        _check_yaml_limits(text, path, yaml)
        return yaml.load(text, Loader=_make_yaml_loader())
    except SpecError:
        raise
    except ValueError as error:  # such as an invalid date
        raise SpecError(f"{path}: invalid YAML: {error}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        place = "" if mark is None else f", line {mark.line + 1}, column {mark.column + 1}"
        problem = getattr(error, "problem", None) or type(error).__name__
        raise SpecError(f"{path}{place}: invalid YAML: {problem}") from None


@cache
def _make_yaml_loader() -> Any:
    """Return a safe loader for which 1e-3 is a number, as in YAML 1.2, and a duplicate key is an error."""
    import yaml

    class Loader(yaml.SafeLoader):  # type: ignore[misc, unused-ignore]
        def construct_mapping(self, node: Any, deep: bool = False) -> Any:
            names = set()
            for name, _ in node.value:
                if isinstance(name, yaml.ScalarNode) and name.value in names:
                    raise yaml.MarkedYAMLError(problem=f"{name.value} {DUPLICATE_KEY}", problem_mark=name.start_mark)
                names.add(name.value if isinstance(name, yaml.ScalarNode) else id(name))
            return super().construct_mapping(node, deep)

    exponent = re.compile(r"[-+]?[0-9][0-9_]*(\.[0-9_]*)?[eE][-+]?[0-9]+")
    Loader.add_implicit_resolver("tag:yaml.org,2002:float", exponent, list("-+0123456789"))
    return Loader


def _check_yaml_limits(text: str, path: Path, yaml: Any) -> None:
    """Raise SpecError for aliases, by which nine lines can become 10^9 values, and for data that is nested too deep."""
    depth = 0
    for event in yaml.parse(text, Loader=yaml.SafeLoader):  # yields events one by one, and builds no values yet
        if isinstance(event, yaml.AliasEvent):
            raise SpecError(f"{path}, line {event.start_mark.line + 1}: *{event.anchor} is an alias: write it out")
        if isinstance(event, yaml.CollectionStartEvent):
            depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        if depth > MAX_DEPTH:
            raise SpecError(f"{path}, line {event.start_mark.line + 1}: nested deeper than {MAX_DEPTH} levels")


def _find_yaml_line(path: Path, keys: Sequence[Key]) -> int:
    """Return the line, from 1, of the last of these keys that exists, or 0."""
    import yaml

    node, line = yaml.compose(text_files.read_file_text(path, MAX_FILE_BYTES), Loader=yaml.SafeLoader), 0
    for key in keys:
        if isinstance(node, yaml.MappingNode):
            matches = [(name, value) for name, value in node.value if name.value == str(key)]
            if not matches:
                break
            line, node = matches[-1][0].start_mark.line + 1, matches[-1][1]
        elif isinstance(node, yaml.SequenceNode) and isinstance(key, int) and key < len(node.value):
            node = node.value[key]
            line = node.start_mark.line + 1
        else:
            break
    return line


def _parse_json(text: str, path: Path) -> Any:
    def build_unique_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for key, value in pairs:
            if key in values:
                raise SpecError(f"{path}: {key} {DUPLICATE_KEY}")
            values[key] = value
        return values

    try:
        return json.loads(text, object_pairs_hook=build_unique_dict)
    except json.JSONDecodeError as error:
        raise SpecError(f"{path}, line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None


def _find_unknown_keys(
    data: Any, annotation: Any, prefix: tuple[Key, ...] = ()
) -> Iterator[tuple[list[Key], list[str]]]:
    """Yield the path of each unknown key, with the names that are valid there."""
    fields = get_fields(annotation)
    if isinstance(data, Mapping) and (value_type := _get_dict_value_type(annotation)) is not None:
        for key, value in data.items():
            yield from _find_unknown_keys(value, value_type, (*prefix, str(key)))
    elif isinstance(data, Mapping) and fields:
        for key, value in data.items():
            if key not in fields:
                yield [*prefix, str(key)], list(fields)
            else:
                yield from _find_unknown_keys(value, fields[key].type, (*prefix, key))
    elif isinstance(data, list) and fields:
        for index, item in enumerate(data):
            yield from _find_unknown_keys(item, annotation, (*prefix, index))


def _get_dict_value_type(annotation: Any) -> Any:
    return next((get_args(part)[1] for part in (annotation, *get_args(annotation)) if get_origin(part) is dict), None)


def _find_struct(annotation: Any) -> type[msgspec.Struct] | None:
    """Return the struct in a type such as `Server | None` or `tuple[Worker, ...]`, or None."""
    for part in (annotation, *get_args(annotation)):
        if isinstance(part, type) and issubclass(part, msgspec.Struct):
            return part
    return None


def _split_error_path(path: str) -> list[Key]:
    """Split a path in msgspec's form, such as `$.workers[0].id`. It writes [...] for an unknown index."""
    parts = path.removeprefix("$").replace("[", ".").replace("]", "").split(".")
    return [int(part) if part.isdigit() else part for part in parts if part]


def _get_nested_value(data: Any, keys: Sequence[Key]) -> Any:
    for key in keys:
        try:
            data = data[key]
        except KeyError, IndexError, TypeError:
            return None
    return data


def _format_validation_error(message: str, value: Any, annotation: Any, keys: Sequence[Key]) -> str:
    """Return msgspec's message with the value, and with all bounds or a suggestion if the type has them."""
    for key in (part for part in keys if isinstance(part, str)):
        field = get_fields(annotation).get(key)
        annotation = None if field is None else field.type
    parts = list(_walk_type_arguments(annotation))
    words = [part for part in parts if isinstance(part, str) and part]
    numbers = [part for part in parts if isinstance(part, int)]
    if message.startswith("Invalid enum") and words:
        return f"invalid choice {value!r}; {suggest_names(str(value), words)}"
    if message.startswith("Invalid enum") and numbers:
        return f"must be {' or '.join(map(str, numbers))}, got {value!r}"
    signs = {"ge": ">=", "gt": ">", "le": "<=", "lt": "<"}
    bounds = [
        f"{sign} {bound}"
        for meta in parts
        for name, sign in signs.items()
        if isinstance(meta, msgspec.Meta) and (bound := getattr(meta, name)) is not None
    ]
    if bounds and ("` >" in message or "` <" in message):
        message = f"Expected {' and '.join(dict.fromkeys(bounds))}"
    expected = message.partition(", got ")[0].replace("Expected ", "must be ").replace("`", "").replace("| null", "")
    expected = expected.replace("must be array", "must be a list")
    return f"{expected.strip()}, got {value!r}" if message.startswith("Expected") else message[:1].lower() + message[1:]


def _walk_type_arguments(annotation: Any) -> Iterator[Any]:
    """Yield all that a type is made of: types, bounds, and the words of a Literal."""
    for argument in get_args(annotation):
        yield argument
        yield from _walk_type_arguments(argument)
