"""`byzflow doctor`: check the packages and the plugins, and try an aggregation, a worker and the kernels."""

import asyncio
import json
import os
import sys
import time
import warnings
from collections.abc import Iterable
from dataclasses import asdict
from importlib import import_module
from importlib.metadata import entry_points, version

import click

from byzflow import __version__
from byzflow.cli.doctor_check import Absent, Check, run_check
from byzflow.cli.stdout import json_option, print_result
from byzflow.errors import ActorError, BrokenPlugin, SpecError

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
CHECKS_GROUP = "byzflow.checks"
PIP_NAMES = {"ucxx": "ucxx-cu13"}  # packages whose name differs from that of the module


@click.command(name="doctor", short_help="Check this installation, a GPU, or a connection.")
@json_option()
@click.option("--connect", metavar="URL", help="Check the connection to an actor server, such as tcp://host:7000.")
@click.option("--keys", type=click.Path(), help="TLS key folder for --connect.")
@click.option(
    "--device",
    metavar="NAME",
    help="Compare a GPU (auto, cuda:1, ...) with the CPU and time it, within two minutes. The report "
    "contains no user names or paths.",
)
@click.option(
    "--ranks",
    type=int,
    metavar="N",
    help="Test DDP on --device (may be cpu) with 3 to 16 processes, within five minutes: parity with "
    "plain DDP, a faulty rank, and step time.",
)
def command(as_json: bool, connect: str | None, keys: str | None, device: str | None, ranks: int | None = None) -> None:
    """Check this installation, a GPU, or the connection to an actor server.

    The exit code is 1 if something is broken.
    """
    from rich.markup import escape

    from byzflow.common.text.console import Console

    if keys is not None and connect is None:
        raise ActorError("--keys is for --connect: give the URL of an actor server too, such as tcp://host:7000")
    if device is not None and connect is not None:
        raise SpecError("--device and --connect are separate checks: give one of them")
    if ranks is not None and device is None:
        raise SpecError("--ranks is for --device: give a device too, such as --device cuda or --device cpu")
    checks: Iterable[Check]
    if device is None:
        checks, width = run_all_checks() if connect is None else [check_connection(connect, keys)], 14
    elif ranks is not None:
        from byzflow.cli.doctor_ranks import check_ranks

        checks, width = check_ranks(device, ranks), 18
    else:
        from byzflow.cli.doctor_device import check_device

        checks, width = check_device(device), 18
    marks = {"ok": "[green]ok[/]     ", "absent": "[yellow]absent[/] ", "broken": "[red]broken[/] "}
    console = Console(stderr=as_json, markup=True, quiet=as_json and device is None)  # beside JSON, lines are progress
    results = []
    for check in checks:
        results.append(check)
        line = f"{marks[check.state]} {check.name:<{width}} {escape(check.detail)}"
        console.print(line, highlight=False, emoji=False, soft_wrap=device is not None)
    broken = any(result.state == "broken" for result in results)
    if as_json:
        print_result(json.dumps({"healthy": not broken, "checks": [asdict(result) for result in results]}, indent=2))
    if broken:
        raise SystemExit(1)


def run_all_checks() -> list[Check]:
    """Run all checks, the most important first."""
    return [
        run_check("byzflow", _probe_own_version),
        run_check("python", lambda: sys.version.split()[0]),
        *(run_check(name, lambda name=name: _probe_package(name)) for name in REQUIRED),  # type: ignore[misc]
        *_check_plugins(),
        run_check("aggregation", _probe_aggregation),
        run_check("kernels", _probe_kernels),
        run_check("gpu", _probe_gpu),
        run_check("processors", _probe_processors),
        run_check("worker", _probe_worker),
        run_check("actor-server", _probe_actor_server),
        *(_check_extra(extra, package) for extra, package in EXTRAS.items()),
    ]


def check_connection(url: str, keys: str | None) -> Check:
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

    return run_check("connection", lambda: asyncio.run(measure_round_trip()))


def _check_extra(extra: str, package: str) -> Check:
    from importlib.util import find_spec

    if find_spec(package) is None:
        return Check(extra, "absent", f"{package} is not installed: pip install {PIP_NAMES.get(package, package)}")
    return run_check(extra, lambda: _probe_extra(extra, package))


def _probe_extra(extra: str, package: str) -> str:
    """Return the version. Only a library whose private names byzflow uses is imported, because that takes seconds."""
    for point in entry_points(group=CHECKS_GROUP, name=extra):
        with warnings.catch_warnings(action="ignore"):  # the library's own, while it is imported
            point.load()()
    return f"{package} {_find_version(package)}"


def _find_version(package: str) -> str:
    for name in (package, f"{package}-cu13", f"{package}-cu12"):
        try:
            return version(name)
        except ModuleNotFoundError:
            continue
    return "of unknown version"


def _probe_package(name: str) -> str:
    import_module(name)
    if name == "torch":
        from byzflow.common.torch_internals import check_torch

        check_torch(distributed=True)
    return _find_version(name)


def _probe_own_version() -> str:
    installed_version = version("byzflow")
    if installed_version != __version__:
        raise RuntimeError(f"installed as {installed_version}, but the code is {__version__}: install again")
    return installed_version


def _check_plugins() -> list[Check]:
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

    return [run_check("plugins", count_plugins), *(Check("plugins", "broken", fault) for fault in faults)]


def _probe_aggregation() -> str:
    import torch

    from byzflow.api import aggregate

    rows = [torch.full((8,), float(v)) for v in (1, 1, 1, 1, 1e30)]
    value = aggregate("nnm | trimmed_mean", rows, f=1)
    if not torch.equal(value, torch.ones(8)):
        raise RuntimeError(f"nnm | trimmed_mean of four rows of 1 and one of 1e30 gave {value[0]}")
    return "withstood one attacker of five"


def _probe_kernels() -> str:
    from byzflow.engine.passes.with_c.kernels import KERNELS_ENV_VAR, describe_kernels, load_library

    if load_library() is None and os.environ.get(KERNELS_ENV_VAR) != "torch":
        raise Absent("not compiled, so rules can take over 10 times as long: install gcc or clang, then byzflow again")
    return describe_kernels()


def _probe_gpu() -> str:
    from byzflow.common.devices import describe_device, list_gpus

    gpus = ", ".join(map(describe_device, list_gpus()))
    return f"{gpus}; to check one: byzflow doctor --device auto" if gpus else "none: the CPU is used"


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
        raise Absent(str(reason)) from None
    return "can run here"
