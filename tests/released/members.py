"""The public members of a class: its methods, properties and attributes."""

import ast
import inspect
import sys
from functools import cache


@cache
def parse_classes(module):
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}


@cache
def list_assigned_attributes(cls):
    """Return each `name` of `self.name = ...` in a class. A class that a call made has no source."""
    definition = parse_classes(cls.__module__).get(cls.__name__)
    if definition is None:
        return set()
    targets = [node for node in ast.walk(definition) if isinstance(getattr(node, "ctx", None), ast.Store)]
    return {node.attr for node in targets if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"}


def list_members(cls):
    """Return the members without an underscore that byzflow gives a class, also by its bases."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("byzflow"):
            names |= {*vars(base), *inspect.get_annotations(base), *list_assigned_attributes(base)}
    return {name for name in names if not name.startswith("_")}
