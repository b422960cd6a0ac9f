"""The keys of a configuration file as a table, from the structs that read it."""

import json
from typing import Any

import msgspec

from byzflow.config.config import Config
from byzflow.config.typed_file import get_fields


def describe_keys() -> list[tuple[str, str, str, str]]:
    """Return each key of a configuration file with its type and range, its default and its description.

    A description that names no default gets that of its field, as it is written in TOML.
    """
    rows = []
    for section, section_field in get_fields(Config).items():
        for name, field in get_fields(section_field.type).items():
            kind, description = _describe_annotation(field.type)
            default = "" if field.default in (None, "", msgspec.NODEFAULT) else field.default
            if "Default: " not in description:
                description += f" Default: {'none' if default in ('', ()) else json.dumps(default)}."
            rows.append((f"{section}.{name}", kind, str(default), description))
    return rows


def _describe_annotation(annotation: Any) -> tuple[str, str]:
    """Return a type with its range in words, and its description."""
    description, texts = "", list[str]()
    for info in _split_union(msgspec.inspect.type_info(annotation)):
        if isinstance(info, msgspec.inspect.Metadata):
            description = (info.extra_json_schema or {}).get("description", description)
            texts += map(_format_type, _split_union(info.type))
        elif not isinstance(info, msgspec.inspect.NoneType):
            texts.append(_format_type(info))
    return " or ".join(dict.fromkeys(texts)), description


def _split_union(info: msgspec.inspect.Type) -> tuple[msgspec.inspect.Type, ...]:
    return info.types if isinstance(info, msgspec.inspect.UnionType) else (info,)


def _format_type(info: Any) -> str:
    if isinstance(info, msgspec.inspect.Metadata):
        return _format_type(info.type)
    if isinstance(info, msgspec.inspect.LiteralType):
        return ", ".join(str(word) for word in info.values if word)
    type_names = {
        "IntType": "int",
        "FloatType": "number",
        "StrType": "text",
        "BoolType": "true or false",
        "DictType": "table",
        "VarTupleType": "list",
    }
    ranges = (("ge", ">="), ("gt", ">"), ("le", "<="), ("lt", "<"))
    bounds = [
        f"{sign} {_format_bound(getattr(info, key))}" for key, sign in ranges if getattr(info, key, None) is not None
    ]
    return " ".join([type_names.get(type(info).__name__, "value"), " and ".join(bounds)]).strip()


def _format_bound(bound: float) -> str:
    return str(bound) if isinstance(bound, int) else f"{bound:.10g}"
