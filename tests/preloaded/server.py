"""Imports some modules, and forks for each client. A fork is killed when its client ends, or this process."""

import gc
import getopt
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
import warnings
from types import ModuleType


def serve_forks(listener: socket.socket) -> tuple[list[str], dict[str, str], str]:
    """Serve until the standard input ends. Return only in a fork, with its arguments, environment and folder."""
    forks: dict[int, tuple[int, socket.socket]] = {}  # by a descriptor that is readable when the fork has ended
    while True:
        ready, _, _ = select.select([0, listener, *forks, *(client for _, client in forks.values())], [], [])
        for ended, (pid, client) in list(forks.items()):
            if ended in ready or client in ready or 0 in ready:
                os.kill(pid, signal.SIGKILL)
                code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                send_number(client, code)
                client.close()
                os.close(ended)
                del forks[ended]
        if 0 in ready:
            os._exit(0)
        if listener not in ready:
            continue
        client, _ = listener.accept()
        _, streams, _, _ = socket.recv_fds(client, 1, 3)
        with client.makefile() as lines:
            request = lines.readline()
        if request.endswith("\n") and not (pid := os.fork()):
            for connection in (listener, client, *(other for _, other in forks.values())):
                connection.close()
            for number, stream in enumerate(streams):
                os.dup2(stream, number)
            for descriptor in (*streams, *forks):
                os.close(descriptor)
            return json.loads(request)
        for stream in streams:
            os.close(stream)
        if request.endswith("\n"):
            forks[os.pidfd_open(pid)] = pid, client
            send_number(client, pid)
        else:  # the client was killed while it waited
            client.close()


def send_number(client: socket.socket, number: int) -> None:
    try:
        client.sendall(b"%d\n" % number)
    except OSError:
        return  # the client has ended


def run_as_python(arguments: list[str], environment: dict[str, str], folder: str) -> None:
    """Do what `python ARGUMENTS` does. The options -B, -u, -W, -c, -m and - are known."""
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = environment.get("TMPDIR", os.getcwd())  # what a killed fork leaves goes with the server's folder
    os.chdir(folder)
    sys.stdin, sys.stdout = open(0, closefd=False), open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    sys.modules["numpy"].random.seed()
    sys.modules["torch"].seed()
    end = next((place + 2 for place, word in enumerate(arguments) if word in ("-c", "-m")), len(arguments))
    pairs, rest = getopt.getopt(arguments[:end], "BuW:c:m:")
    options, rest = dict(pairs), [*rest, *arguments[end:]]
    sys.stdout.reconfigure(line_buffering="-u" in options or bool(environment.get("PYTHONUNBUFFERED")))
    sys.dont_write_bytecode = "-B" in options or bool(environment.get("PYTHONDONTWRITEBYTECODE"))
    if action := options.get("-W", environment.get("PYTHONWARNINGS")):
        warnings.simplefilter(action)
    sys.path[:0] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    if rest[:1] == ["-"] and not {"-c", "-m"} & options.keys():
        options["-c"], rest = sys.stdin.read(), rest[1:]
    if "-c" in options:
        sys.argv, sys.path[:0] = ["-c", *rest], [""]
        main = sys.modules["__main__"] = ModuleType("__main__")
        exec(compile(options["-c"], "<string>", "exec", dont_inherit=True), vars(main))
    elif "-m" in options:
        sys.argv, sys.path[:0] = ["-m", *rest], [folder]
        runpy.run_module(options["-m"], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[:0] = rest, [os.path.dirname(os.path.abspath(rest[0]))]
        runpy.run_path(rest[0], run_name="__main__")


if __name__ == "__main__":
    gc.disable()
    for module in sys.argv[3:]:
        importlib.import_module(module)
    gc.freeze()
    gc.set_threshold(20_000)  # as in tests/overheads.py
    gc.enable()
    if "lightning" in sys.modules:
        sys.executable = sys.argv[2]  # Lightning starts its ranks by it
        # With more ranks than cores, gloo's threads preempt a rank for each message, unless they run as a batch.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    run_as_python(*serve_forks(socket.socket(fileno=int(sys.argv[1]))))
