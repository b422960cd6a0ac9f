"""Compare or print the figures of some groups or of all, or write those that are missing."""

import contextlib
import json
import logging
import sys
import warnings
from importlib import import_module
from pathlib import Path
from unittest import mock

from .tools import HERE, list_differences, list_programs, run_in_forks, run_program


def call_in_fork(function):
    """Keep this process free of backward passes, after which torch may refuse to fork."""
    return run_in_forks(lambda rank: function(), 1)[0]


def compute_figures(group):
    return call_in_fork(lambda: {name: run_program(group, name) for name in list_programs(group)})


@contextlib.contextmanager
def hide_machine():
    """Keep the paths and the name of this machine out of the stored files."""
    keep_relative = mock.patch.object(Path, "absolute", lambda path: path)
    with keep_relative, mock.patch("socket.gethostname", return_value="localhost"):
        yield


def write_group(name, group):
    if hasattr(group, "store"):
        (HERE / name).mkdir()
        with contextlib.chdir(HERE / name), hide_machine():
            call_in_fork(group.store)
    (HERE / f"{name}.json").write_text(json.dumps(compute_figures(group), indent=1) + "\n")


def main():
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    names = [word for word in sys.argv[1:] if word not in ("--write", "--print")]
    names = names or sorted(file.stem for file in HERE.glob("[!_]*.py"))
    modules = {name: import_module(f".{name}", __package__) for name in names}
    groups = {name: module for name, module in modules.items() if list_programs(module)}
    if "--write" in sys.argv:
        for name, group in groups.items():
            if not (HERE / f"{name}.json").exists():
                write_group(name, group)
        return
    found = {name: compute_figures(group) for name, group in groups.items()}
    if "--print" in sys.argv:
        print(json.dumps(found))
        return
    expected = {name: json.loads((HERE / f"{name}.json").read_text()) for name in groups}
    problems = list_differences(expected, found, __package__)
    print(*problems, f"{len(problems)} problems", sep="\n")
    sys.exit(bool(problems))


main()
