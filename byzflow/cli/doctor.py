"""`byzflow doctor`: check the packages and the plugins, and try an aggregation, a worker and the kernels."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from importlib.metadata import version
from typing import Literal

import click

from byzflow import __version__
from byzflow.errors import ActorError, BrokenPlugin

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
PIP_NAMES = {"ucxx": "ucxx-cu13"}  # packages whose name differs from that of the module


@dataclass(frozen=True)
class _Check:
    """The result of one check. "absent" stands for an optional part that is not installed."""

    name: str
    state: Literal["ok", "absent", "broken"]
    detail: str


@click.command(name="doctor", short_help="Check this installation, or the connection to a host.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.option("--connect", metavar="URL", help="Check the connection to an actor server, such as tcp://host:7000.")
@click.option("--keys", type=click.Path(), help="Folder of keys for --connect.")
def command(as_json: bool, connect: str | None, keys: str | None) -> None:
    """Check this installation, or the connection to an actor server. The exit code is 1 if something is broken."""
    from rich.console import Console
    from rich.markup import escape

    if keys is not None and connect is None:
        raise ActorError("--keys is for --connect: give the URL of an actor server too, such as tcp://host:7000")
    results = run_all_checks() if connect is None else [check_connection(connect, keys)]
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


def run_all_checks() -> list[_Check]:
    """Run all checks, the most important first."""
    return [
        _run_check("byzflow", _probe_own_version),
        _run_check("python", lambda: sys.version.split()[0]),
        *(_run_check(name, lambda name=name: _probe_package(name)) for name in REQUIRED),  # type: ignore[misc]
        *_check_plugins(),
        _run_check("aggregation", _probe_aggregation),
        _run_check("kernels", _probe_kernels),
        _run_check("gpu", _probe_gpu),
        _run_check("processors", _probe_processors),
        _run_check("worker", _probe_worker),
        _run_check("actor-server", _probe_actor_server),
        *(_check_extra(extra, package) for extra, package in EXTRAS.items()),
    ]


def check_connection(url: str, keys: str | None) -> _Check:
    """Check the connection to an actor server: reachable, trusted, with a version and a clock that fit, and how fast.

    Raises ActorError for an address of another kind, and for keys that cannot be used.
    """

    from byzflow.actors.schemes import resolve
    from byzflow.transport.handshake import MAX_CLOCK_SKEW_S

    if not url.startswith(("tcp://", "ucx://")):
        raise ActorError(f"invalid address of an actor server, {url!r}: write tcp://host:7000")
    worker = resolve(url, **({} if keys is None else {"keys": keys}))

    async def measure_round_trip() -> str:
        await worker.start("doctor")
        try:
            start = time.perf_counter()
            await worker.drop(0)  # the cheapest request that gets an answer
            seconds = time.perf_counter() - start
            if abs(ahead := getattr(worker, "ahead", 0.0)) > MAX_CLOCK_SKEW_S:
                raise ActorError(
                    f"{url} answers, but its clock is {abs(ahead):.0f} s {'ahead' if ahead > 0 else 'behind'}: "
                    "let both machines set their clocks by the network (NTP); certificates are valid by the clock"
                )
            return f"{url} answers in {1e3 * seconds:.1f} ms"
        finally:
            await worker.close()

    return _run_check("connection", lambda: asyncio.run(measure_round_trip()))


class _Absent(Exception):
    """Raised for an optional part that this machine lacks."""


def _run_check(name: str, probe: Callable[[], str]) -> _Check:
    try:
        return _Check(name, "ok", probe())
    except _Absent as reason:
        return _Check(name, "absent", str(reason))
    except Exception as error:
        return _Check(name, "broken", f"{type(error).__name__}: {error}")


def _check_extra(extra: str, package: str) -> _Check:
    from importlib.util import find_spec

    if find_spec(package) is None:
        return _Check(extra, "absent", f"{package} is not installed: pip install {PIP_NAMES.get(package, package)}")
    # only the version: importing every framework would take many seconds
    return _run_check(extra, lambda: f"{package} {_find_version(package)}")


def _find_version(package: str) -> str:
    for name in (package, f"{package}-cu13", f"{package}-cu12"):
        try:
            return version(name)
        except ModuleNotFoundError:
            continue
    return "of unknown version"


def _probe_package(name: str) -> str:
    import_module(name)
    return _find_version(name)


def _probe_own_version() -> str:
    installed_version = version("byzflow")
    if installed_version != __version__:
        raise RuntimeError(f"installed as {installed_version}, but the code is {__version__}: install again")
    return installed_version


def _check_plugins() -> list[_Check]:
    """Check all plugins. Each fault has a line of its own."""

    faults: list[str] = []

    def count_plugins() -> str:
        from byzflow.registry.plugins import installed

        with warnings.catch_warnings():
            warnings.simplefilter("ignore", BrokenPlugin)
            registry = installed()
            _ = registry.backends, registry.schemas  # their faults show when they are asked for
        faults.extend(registry.plugins.faults)
        return f"{len({e.plugin for e in registry.entries})} plugins, {len(registry.entries)} operators"

    return [_run_check("plugins", count_plugins), *(_Check("plugins", "broken", fault) for fault in faults)]


def _probe_aggregation() -> str:
    import torch

    from byzflow.api import aggregate

    rows = [torch.full((8,), float(v)) for v in (1, 1, 1, 1, 1e30)]
    value = aggregate("nnm | trimmed_mean", rows, f=1)
    if not torch.equal(value, torch.ones(8)):
        raise RuntimeError(f"nnm | trimmed_mean of four rows of 1 and one of 1e30 gave {value[0]}")
    return "one Byzantine row of five left out"


def _probe_kernels() -> str:
    from byzflow.engine.kernels import KERNELS_ENV_VAR, describe_kernels, load_library

    if load_library() is None and os.environ.get(KERNELS_ENV_VAR) != "torch":
        raise _Absent("not compiled, so aggregation is several times slower: install gcc or clang, then byzflow again")
    return describe_kernels()


def _probe_gpu() -> str:
    import torch

    return torch.cuda.get_device_name() if torch.cuda.is_available() else "none: the CPU is used"


def _probe_processors() -> str:
    from byzflow.common.system import count_processors

    return f"{count_processors()} of {os.cpu_count()} for this process"


def _probe_worker() -> str:

    from byzflow.actors.process import ProcessBackend
    from byzflow.common.system import can_fork

    async def call_worker() -> None:
        worker = ProcessBackend()
        try:
            await worker.start("doctor")
            await worker.call(abs, (-1,))
        finally:
            await worker.close()

    start = time.perf_counter()
    asyncio.run(call_worker())
    others = "others start faster" if can_fork() else "so does each other one"
    return f"a process answers after {time.perf_counter() - start:.1f} s; {others}"


def _probe_actor_server() -> str:
    from byzflow.common.system import require_unix

    try:
        require_unix("it")
    except ActorError as reason:
        raise _Absent(str(reason)) from None
    return "can run here"
