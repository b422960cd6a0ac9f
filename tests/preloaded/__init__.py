"""A Python command that starts in milliseconds, as a fork of a process that has imported torch and byzflow.

    subprocess.run([preloaded_python(), "-m", "byzflow", "list"])

Arguments, environment, folder, streams, signals and exit code are those of a new interpreter. Use `sys.executable` for
a test that looks at imports, memory or the process id, or whose libraries must read another environment.
"""

import atexit
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

HERE = Path(__file__).parent
TORCH = ("torch", "byzflow.config.deployment", "byzflow_aggregators", "byzflow_attacks", "networkx", "rich.console")
LIGHTNING = (*TORCH, "torch._dynamo", "torch.distributed.fsdp", "lightning.pytorch")


@cache
def preloaded_python(modules: tuple[str, ...] = TORCH) -> str:
    """Return the path of the command. Its folder also has the command `byzflow`, for the start of PATH."""
    if not hasattr(os, "pidfd_open"):  # only on Linux, and not in conda's Python
        return sys.executable
    folder = Path(tempfile.mkdtemp(prefix="python"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    python, byzflow = folder / "python", folder / "byzflow"
    python.write_text(f"#!{sys.executable} -IS\n{(HERE / 'client.py').read_text()}")
    byzflow.write_text(f'#!/bin/sh\nexec "{python}" "{Path(sys.executable).with_name("byzflow")}" "$@"\n')
    for command in (python, byzflow):
        command.chmod(0o700)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(folder / "socket"))
        listener.listen(64)
        arguments = [sys.executable, "-P", HERE / "server.py", str(listener.fileno()), python, *modules]
        server = subprocess.Popen(arguments, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], cwd=folder)
    atexit.register(server.communicate, timeout=60)  # it ends when its input does
    return str(python)
