"""Calls functions on ranks that start at the first call, and serve the tests of one file.

A test therefore runs only its own scenario. After a failure, the next call gets new ranks.
"""

import json
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import torch.distributed as dist

from tests.lightning.ranks import fork_ranks, make_environment, silence_logs
from tests.preloaded import LIGHTNING, preloaded_python

MODULE = "tests.lightning.shared_ranks"
CALL_FILE = "call.pickle"
END_OF_CALL = "All ranks have returned.\n"


class _Ranks:
    def __init__(self, count: int, module: str) -> None:
        self._count = count
        self._folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self._process = subprocess.Popen(
            [preloaded_python(LIGHTNING), "-m", MODULE, str(count), module],
            cwd=self._folder.name,
            env=make_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        file = Path(self._folder.name, CALL_FILE)
        file.write_bytes(pickle.dumps((function, arguments)))
        os.write(self._process.stdin.fileno(), b"+" * self._count)
        output = ""
        for line in self._process.stdout:
            if line.endswith(END_OF_CALL):
                return pickle.loads(file.read_bytes())
            output += line
        raise AssertionError(output[-6000:])

    def stop(self) -> None:
        with self._folder, self._process:
            self._process.kill()


_ranks_by_count: dict[int, _Ranks] = {}


def call_on_ranks(count: int, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function of a support module on each of `count` ranks, and return the result of rank 0."""
    if count not in _ranks_by_count:
        _ranks_by_count[count] = _Ranks(count, function.__module__)
    try:
        return _ranks_by_count[count].call(function, arguments)
    except BaseException:
        _ranks_by_count.pop(count).stop()
        raise


@cache
def run_scenario_once(count: int, scenario: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of `call_on_ranks` in the types of JSON. Tests with the same scenario share one call."""
    return json.loads(json.dumps(call_on_ranks(count, scenario, *arguments)))


def stop_ranks() -> None:
    while _ranks_by_count:
        _ranks_by_count.popitem()[1].stop()


def main(_: list[str]) -> None:
    """Serve calls as one rank. Each rank takes one byte of the shared input for each call."""
    silence_logs()
    file = Path(CALL_FILE).absolute()
    while os.read(0, 1):
        function, arguments = pickle.loads(file.read_bytes())
        result = function(*arguments)
        dist.barrier()
        if dist.get_rank() == 0:
            file.write_bytes(pickle.dumps(result))
            os.write(1, END_OF_CALL.encode())


if __name__ == "__main__":
    import_module(sys.argv[2])  # once for all forks
    raise SystemExit(fork_ranks(int(sys.argv[1]), MODULE, []))
