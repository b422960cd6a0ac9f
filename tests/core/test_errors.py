"""Every error that byzflow raises for its user is a ByzflowError, and also the fitting built-in type."""

import ast
from pathlib import Path

import pytest

import byzflow
from byzflow.errors import ByzflowError
from byzflow.operators import param

ROOT = Path(__file__).parents[2]
BUILTIN_ERRORS = {"Exception", "ValueError", "TypeError", "RuntimeError"}
# Functions whose plain error reaches no user: a caller converts it, or it plays a fault of other code.
EXEMPT_FUNCTIONS = {
    "byzflow/actors/conformance.py:fail",
    "byzflow/cli/doctor.py:_probe_aggregation",
    "byzflow/cli/doctor.py:_probe_own_version",
    "byzflow/graph/session.py:_serialize_for_hash",
    "byzflow/aggregation/state.py:read_state_file",
    "byzflow/transport/wire.py:_to_msgpack",
    "byzflow/verdicts/suspect_history.py:from_json",
    "strategies/byzflow_flower/cli/try_legacy.py:_read_result",  # Flower counts it as a failed client
    "strategies/byzflow_flower/mods/absent.py:crash",
    "strategies/byzflow_lightning/ddp/loading/loader_workers.py:_handle_child_exit",  # torch's own error, raised later
    "strategies/byzflow_lightning/ddp/loading/loader_workers.py:_read",
    "strategies/byzflow_lightning/ddp/loading/loaders.py:__len__",  # Lightning catches it
}


def find_uncaught_builtin_errors(node, function="", caught=frozenset()):
    """Yield the function and the line of each plain error that no `try` around it catches."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function, caught = node.name, frozenset()
    if isinstance(node, ast.Raise) and node.exc is not None:
        name = ast.unparse(node.exc.func if isinstance(node.exc, ast.Call) else node.exc)
        if name in BUILTIN_ERRORS and not caught & {name, "Exception"}:
            yield function, node.lineno
    handlers = [handler.type for handler in getattr(node, "handlers", ()) if handler.type is not None]
    names = {name.id for handler in handlers for name in ast.walk(handler) if isinstance(name, ast.Name)}
    for child in ast.iter_child_nodes(node):
        yield from find_uncaught_builtin_errors(
            child, function, caught | names if names and child in node.body else caught
        )


@pytest.mark.medium
def test_the_source_raises_no_plain_error():
    places = {}
    for folder in ("byzflow", "plugins", "strategies"):
        for file in (ROOT / folder).rglob("*.py"):
            code = file.read_text(encoding="utf-8")
            if any(f"raise {name}" in code for name in BUILTIN_ERRORS):
                for function, line in find_uncaught_builtin_errors(ast.parse(code)):
                    places[f"{file.relative_to(ROOT).as_posix()}:{function}"] = line
    assert not {place: line for place, line in places.items() if place not in EXEMPT_FUNCTIONS}
    assert not EXEMPT_FUNCTIONS - places.keys()


def test_the_search_finds_errors_that_leave_their_function():
    code = """
def check(x):
    try:
        raise ValueError("caught")
        raise TypeError
    except (OSError, ValueError):
        raise ValueError("plain")
    raise SpecError("right")
"""
    assert list(find_uncaught_builtin_errors(ast.parse(code))) == [("check", 5), ("check", 7)]


@pytest.mark.parametrize(
    ("call", "builtin"),
    [(lambda: byzflow.parse("krum(f=-1)"), ValueError), (lambda: param("help", between=1), TypeError)],
)
def test_errors_keep_their_builtin_type(call, builtin):
    with pytest.raises(builtin) as caught:
        call()
    assert isinstance(caught.value, ByzflowError)
