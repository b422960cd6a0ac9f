"""`byzflow doctor`: check the packages and the plugins, and try an aggregation, a worker and the kernels."""

from __future__ import annotations

import json
import os
import sys
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from importlib.metadata import version
from typing import Literal

import click

from byzflow import __version__

REQUIRED = ("torch", "numpy", "pluggy", "networkx", "click", "rich", "msgspec", "cloudpickle")
EXTRAS = {
    "flower": "flwr",
    "lightning": "lightning",
    "ray": "ray",
    "ucx": "ucxx",
    "plots": "matplotlib",
    "data": "pyarrow",
    "net": "cryptography",
}
NAMES = {"ucxx": "ucxx-cu13"}  # packages whose name differs from that of the module


@dataclass(frozen=True)
class _Check:
    """The result of one check. "absent" stands for an optional part that is not installed."""

    name: str
    state: Literal["ok", "absent", "broken"]
    detail: str


@click.command(name="doctor", short_help="Check this installation, or the way to another host.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.option("--connect", metavar="URL", help="Check the way to an actor server instead, such as tcp://host:7000.")
@click.option("--keys", type=click.Path(), help="Folder of keys for --connect.")
def command(as_json: bool, connect: str | None, keys: str | None) -> None:
    """Check this installation, or the connection to an actor server. The exit code is 1 if something is broken."""
    from rich.console import Console
    from rich.markup import escape

    from byzflow.errors import ActorError

    if keys is not None and connect is None:
        raise ActorError("--keys is for --connect: give the URL of an actor server too, such as tcp://host:7000")
    results = checks() if connect is None else [connection(connect, keys)]
    broken = any(result.state == "broken" for result in results)
    if as_json:
        rows = [{"name": r.name, "state": r.state, "detail": r.detail} for r in results]
        click.echo(json.dumps({"healthy": not broken, "checks": rows}, indent=2))
    else:
        console = Console()
        marks = {"ok": "[green]ok[/]     ", "absent": "[yellow]absent[/] ", "broken": "[red]broken[/] "}
        for result in results:
            console.print(f"{marks[result.state]} {result.name:<14} {escape(result.detail)}", highlight=False)
    if broken:
        raise SystemExit(1)


def checks() -> list[_Check]:
    """Run all checks, the most important first."""
    return [
        _attempt("byzflow", _own_version),
        _attempt("python", lambda: sys.version.split()[0]),
        *(_attempt(name, lambda name=name: _package(name)) for name in REQUIRED),  # type: ignore[misc]
        *_plugins(),
        _attempt("aggregation", _aggregation),
        _attempt("kernels", _kernels),
        _attempt("gpu", _gpu),
        _attempt("processors", _processors),
        _attempt("worker", _worker),
        _attempt("actor-server", _actor_server),
        *(_extra(extra, package) for extra, package in EXTRAS.items()),
    ]


def connection(url: str, keys: str | None) -> _Check:
    """Check the connection to an actor server: reachable, trusted, with a version and a clock that fit, and how fast.

    Raises ActorError for an address of another kind, and for keys that cannot be used.
    """
    import asyncio
    import time

    from byzflow.actors.schemes import resolve
    from byzflow.errors import ActorError
    from byzflow.transport.handshake import SKEW

    if not url.startswith(("tcp://", "ucx://")):
        raise ActorError(f"{url!r} is no address of an actor server; write tcp://host:7000")
    worker = resolve(url, **({} if keys is None else {"keys": keys}))

    async def knock() -> str:
        await worker.start("doctor")
        try:
            began = time.perf_counter()
            await worker.drop(0)  # the cheapest request that gets an answer
            took = time.perf_counter() - began
            if abs(ahead := getattr(worker, "ahead", 0.0)) > SKEW:
                raise ActorError(
                    f"{url} answers, but its clock is {abs(ahead):.0f} s {'ahead' if ahead > 0 else 'behind'}: "
                    "let both machines set their clocks by the network (NTP); certificates are valid by the clock"
                )
            return f"{url} answers in {1e3 * took:.1f} ms"
        finally:
            await worker.close()

    return _attempt("connection", lambda: asyncio.run(knock()))


class _Absent(Exception):
    """Raised for an optional part that this machine lacks."""


def _attempt(name: str, look: Callable[[], str]) -> _Check:
    try:
        return _Check(name, "ok", look())
    except _Absent as reason:
        return _Check(name, "absent", str(reason))
    except Exception as error:
        return _Check(name, "broken", f"{type(error).__name__}: {error}")


def _extra(extra: str, package: str) -> _Check:
    from importlib.util import find_spec

    if find_spec(package) is None:
        return _Check(extra, "absent", f"{package} is not installed: pip install {NAMES.get(package, package)}")
    # only the version: importing every framework would take many seconds
    return _attempt(extra, lambda: f"{package} {_version(package)}")


def _version(package: str) -> str:
    for name in (package, f"{package}-cu13", f"{package}-cu12"):
        try:
            return version(name)
        except ModuleNotFoundError:
            continue
    return "of unknown version"


def _package(name: str) -> str:
    import_module(name)
    return _version(name)


def _own_version() -> str:
    found = version("byzflow")
    if found != __version__:
        raise RuntimeError(f"installed as {found}, but the code is {__version__}: install again")
    return found


def _plugins() -> list[_Check]:
    """Check all plugins. Each fault has a line of its own."""
    from byzflow.errors import BrokenPlugin

    faults: list[str] = []

    def look() -> str:
        from byzflow.registry.plugins import installed

        with warnings.catch_warnings():
            warnings.simplefilter("ignore", BrokenPlugin)
            found = installed()
            _ = found.backends, found.schemas  # their faults show when they are asked for
        faults.extend(found.plugins.faults)
        return f"{len({e.plugin for e in found.entries})} plugins, {len(found.entries)} operators"

    return [_attempt("plugins", look), *(_Check("plugins", "broken", fault) for fault in faults)]


def _aggregation() -> str:
    import torch

    from byzflow.api import aggregate

    rows = [torch.full((8,), float(v)) for v in (1, 1, 1, 1, 1e30)]
    value = aggregate("nnm | trimmed_mean", rows, f=1)
    if not torch.equal(value, torch.ones(8)):
        raise RuntimeError(f"nnm | trimmed_mean of four rows of 1 and one of 1e30 gave {value[0]}")
    return "one Byzantine row of five left out"


def _kernels() -> str:
    from byzflow.engine.kernels import CHOICE, active, library

    if library() is None and os.environ.get(CHOICE) != "torch":
        raise _Absent("not compiled, so aggregation is several times slower: install gcc or clang, then byzflow again")
    return active()


def _gpu() -> str:
    import torch

    return torch.cuda.get_device_name() if torch.cuda.is_available() else "none: the CPU is used"


def _processors() -> str:
    from byzflow.common.system import processors

    return f"{processors()} of {os.cpu_count()} for this process"


def _worker() -> str:
    import asyncio
    import time

    from byzflow.actors.process import ProcessBackend
    from byzflow.common.system import forks

    async def one() -> None:
        worker = ProcessBackend()
        try:
            await worker.start("doctor")
            await worker.call(abs, (-1,))
        finally:
            await worker.close()

    began = time.perf_counter()
    asyncio.run(one())
    others = "others start faster" if forks() else "so does each other one"
    return f"a process answers after {time.perf_counter() - began:.1f} s; {others}"


def _actor_server() -> str:
    from byzflow.common.system import require_unix
    from byzflow.errors import ActorError

    try:
        require_unix("it")
    except ActorError as reason:
        raise _Absent(str(reason)) from None
    return "can run here"
