"""Lists the classes that a release let users hold, by the names under which pickle stores them.

    python classes.py RECORD    # with that release installed; adds to classes.json beside RECORD

These are the classes of `interface.json`, the operators, the errors, and all classes that the annotations of their
public fields and methods name. Each stands with the attributes that its instances store. A class has one entry
for each list of attributes that it has had in any release.
"""

import ast
import dataclasses
import inspect
import json
import pkgutil
import re
import sys
import warnings
from functools import cache
from importlib import import_module
from pathlib import Path

OPERATORS = ("byzflow_aggregators", "byzflow_preaggregators", "byzflow_attacks", "byzflow_gossip")


def is_ours(value):
    return (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith("byzflow")


@cache
def parse_module(name):
    return ast.parse(Path(sys.modules[name].__file__).read_text(encoding="utf-8"))


def find_definition(value):
    nodes = parse_module(value.__module__).body
    return next((node for node in nodes if getattr(node, "name", "") == value.__qualname__), None)


def list_annotated_classes(value):
    """Yield the classes that a function returns, or that a class holds or returns."""
    definition = find_definition(value)
    for node in ast.walk(definition) if definition else ():
        name, annotation = "", None
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            name, annotation = node.name, node.returns
        elif isinstance(node, ast.AnnAssign) and (node in definition.body or isinstance(node.target, ast.Attribute)):
            name, annotation = ast.unparse(node.target).removeprefix("self."), node.annotation
        for word in re.findall(r"\w+", ast.unparse(annotation)) if annotation and not name.startswith("_") else ():
            named = vars(sys.modules[value.__module__]).get(word)
            if inspect.isclass(named) and is_ours(named):
                yield named


def list_attributes(cls):
    """Return the fields of a class in their order, and then the other attributes that its constructors set."""
    names = [*getattr(cls, "__struct_fields__", ()), *getattr(cls, "_fields", ())]
    if dataclasses.is_dataclass(cls):
        names += [field.name for field in dataclasses.fields(cls)]
    for base in filter(is_ours, cls.__mro__):
        for method in getattr(find_definition(base), "body", ()):
            for node in ast.walk(method) if getattr(method, "name", "") in ("__init__", "__post_init__") else ():
                is_stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
                if is_stored and ast.unparse(node.value) == "self":
                    names.append(node.attr)
    return list(dict.fromkeys(names))


def list_classes(names):
    """Return "module:qualname" -> attributes, for all classes that these public names lead to."""
    pending = [pkgutil.resolve_name(name) for name in names]
    pending += vars(import_module("byzflow.errors")).values()
    for package in map(import_module, OPERATORS):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            values = vars(import_module(module.name)).values()
            pending += [value for value in values if inspect.isclass(value) and hasattr(value, "name")]
    seen = set()
    while pending:
        if is_ours(value := pending.pop()) and value not in seen:
            seen.add(value)
            for owner in filter(is_ours, getattr(value, "__mro__", [value])):
                pending += list_annotated_classes(owner)
    classes = (cls for cls in seen if inspect.isclass(cls) and not getattr(cls, "_is_protocol", False))
    return dict(sorted((f"{cls.__module__}:{cls.__qualname__}", list_attributes(cls)) for cls in classes))


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    record = Path(sys.argv[1])
    classes = list_classes(json.loads((record / "interface.json").read_text(encoding="utf-8"))["names"])
    listing = record.with_name("classes.json")
    earlier = json.loads(listing.read_text(encoding="utf-8")) if listing.exists() else []
    lines = ",\n".join(sorted({json.dumps(entry) for entry in (*earlier, *classes.items())}))
    listing.write_text(f"[\n{lines}\n]\n", encoding="utf-8")
