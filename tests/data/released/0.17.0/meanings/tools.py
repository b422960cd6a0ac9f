"""Runs programs, commands and ranks, and compares figures."""

import contextlib
import io
import json
import logging
import math
import multiprocessing
import shutil
import socket
import sys
import tempfile
import warnings
from collections.abc import Mapping
from multiprocessing.connection import wait
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist

import byzflow.cli

HERE = Path(__file__).resolve().parent
TIMEOUT = 600  # seconds


def program(function):
    """Mark a function that returns figures."""
    function.is_program = True
    return function


def list_programs(group):
    return [name for name, value in vars(group).items() if getattr(value, "is_program", None) is True]


def run_program(group, name, record=HERE):
    """Return the figures of a program. It runs in a new folder, with copies of its group's files in `record`."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        stored = Path(record, Path(group.__file__).stem)
        if stored.is_dir():
            shutil.copytree(stored, folder, copy_function=shutil.copyfile, dirs_exist_ok=True)
        for path in (Path(), *Path().rglob("*")):  # git keeps no modes, and a key must be its owner's alone
            path.chmod(0o700 if path.is_dir() else 0o600)
        return convert_to_json(getattr(group, name)())


def convert_to_json(value):
    if hasattr(value, "tolist"):
        return convert_to_json(value.tolist())
    if isinstance(value, Mapping):
        return {str(key): convert_to_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [convert_to_json(item) for item in value]
    if isinstance(value, float):
        return float(f"{value:.7g}") if math.isfinite(value) else str(value)
    return value


def list_differences(expected, found, where):
    """Return a line for each lost or different figure. Further keys are fine, and so are differences of rounding."""
    if isinstance(expected, dict) and isinstance(found, dict):
        pairs = [(value, found.get(key, "(lost)"), f"{where}: {key}") for key, value in expected.items()]
    elif isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        pairs = [(value, found[index], f"{where}[{index}]") for index, value in enumerate(expected)]
    else:
        are_numbers = all(isinstance(value, int | float) for value in (expected, found))
        is_same = math.isclose(expected, found, rel_tol=2e-4, abs_tol=2e-5) if are_numbers else expected == found
        return [] if is_same else [f"{where}: {found!r:.200}, not {expected!r:.200}"]
    return [line for pair in pairs for line in list_differences(*pair)]


def run_command(*words):
    """Run a command of byzflow in this process. Return its exit code and its output."""
    output, data_log = io.StringIO(), logging.getLogger("byzflow.data")
    with (
        mock.patch.multiple(sys, argv=["byzflow", *words], path=[*sys.path], stdout=output),
        mock.patch.multiple(logging, basicConfig=mock.DEFAULT, addLevelName=mock.DEFAULT),  # they outlast the command
        mock.patch.object(data_log, "setLevel"),
        warnings.catch_warnings(),
    ):
        try:
            byzflow.cli.main()
        except SystemExit as end:
            return end.code or 0, output.getvalue()
    return 0, output.getvalue()


def read_output(*words):
    """Return the output of a command that must succeed."""
    code, output = run_command(*words)
    if code:
        raise RuntimeError(f"exit code {code} of byzflow {' '.join(words)}")
    return output


def read_json(*words):
    return json.loads(read_output(*words, "--json"))


def reserve_port():
    """Return a port for a server. It stays in TIME_WAIT, so the system gives it to no other socket meanwhile."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        connection, _ = server.accept()
        connection.close()
        return server.getsockname()[1]


def run_in_forks(function, count):
    """Return `function(rank)` of each of `count` processes. The first error ends them all."""
    with tempfile.TemporaryDirectory() as folder:

        def run(rank):
            torch.set_num_threads(1)
            Path(folder, str(rank)).write_text(json.dumps(convert_to_json(function(rank))))

        forks = [multiprocessing.get_context("fork").Process(target=run, args=(rank,)) for rank in range(count)]
        for fork in forks:
            fork.start()
        running = {fork.sentinel: fork for fork in forks}
        try:
            while running:
                if not (ended := wait(running, TIMEOUT)):
                    raise TimeoutError(f"a process did not end in {TIMEOUT} seconds")
                fork = running.pop(ended[0])
                fork.join()
                if fork.exitcode:
                    raise RuntimeError(f"a process ended with the exit code {fork.exitcode}")
        finally:
            for fork in running.values():
                fork.kill()
                fork.join()
        return [json.loads(Path(folder, str(rank)).read_text()) for rank in range(count)]


@contextlib.contextmanager
def join_ranks(folder, rank, count):
    """Be one of `count` ranks, with the variables that torchrun sets."""
    numbers = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": count, "LOCAL_WORLD_SIZE": count}
    dist.init_process_group("gloo", init_method=Path(folder, "ranks").as_uri(), rank=rank, world_size=count)
    try:
        with (
            mock.patch.dict("os.environ", {name: str(number) for name, number in numbers.items()}),
            mock.patch("socket.gethostname", return_value="localhost"),  # on another host, stored evidence is dropped
        ):
            yield
        dist.barrier()
    finally:
        dist.destroy_process_group()


def run_on_ranks(function, count=3):
    """Return `function(rank)` of each rank. A single rank is this process."""
    with tempfile.TemporaryDirectory() as folder:

        def run(rank):
            with join_ranks(folder, rank, count):
                return function(rank)

        return [run(0)] if count == 1 else run_in_forks(run, count)
