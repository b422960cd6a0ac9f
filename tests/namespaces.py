"""Hosts for tests: each has a network, a process table and a /dev/shm of its own, and a bridge connects them.

    with start_hosts(2) as (one, other):
        with other.popen([sys.executable, "-m", "http.server", "80"]):
            one.run(["curl", f"http://{other.address}"])

They are kernel namespaces, each held by one process, and nothing else holds them: when it ends, also because the tests
were killed, all that runs in there is killed, and its links and mounts are gone.
"""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

REQUIRED_PROGRAMS = ("ip", "tc", "unshare", "nsenter", "setpriv", "mount")
UNSHARE_COMMAND = [
    "setpriv",
    "--pdeathsig",
    "KILL",
    "unshare",
    "--mount",
    "--net",
    "--ipc",
    "--pid",
    "--fork",
    "--kill-child",
]
HOST_INIT_SCRIPT = "mount -t tmpfs none /dev/shm && ip link set lo up && echo there && exec sleep infinity"


@cache
def find_skip_reason() -> str:
    """Why there can be no such hosts here; empty if there can."""
    if sys.platform != "linux":
        return "network namespaces are Linux's"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if missing := [name for name in REQUIRED_PROGRAMS if shutil.which(name) is None]:
        return f"not installed: {', '.join(missing)}"
    probe = subprocess.run([*UNSHARE_COMMAND, "--mount-proc", "true"], capture_output=True, text=True, timeout=900)
    return f"no namespaces here: {probe.stderr.strip()}" if probe.returncode else ""


@dataclass(frozen=True)
class Host:
    """One host; `pid` is of the process that holds it."""

    pid: int
    address: str

    def command(self, argv: Sequence[str]) -> list[str]:
        """What runs `argv` there."""
        return ["nsenter", "--target", str(self.pid), "--mount", "--net", "--ipc", "--pid", "--", *argv]

    def run(self, argv: Sequence[str], **options: Any) -> subprocess.CompletedProcess[str]:
        """Run to the end; options as subprocess.run. Raises CalledProcessError, TimeoutExpired (60 s)."""
        settings = {"check": True, "text": True, "capture_output": True, "timeout": 60} | options
        return subprocess.run(self.command(argv), **settings)

    @contextmanager
    def popen(self, argv: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[str]]:
        """A process there, killed in the end."""
        settings = {"text": True, "stdout": subprocess.PIPE} | options
        with subprocess.Popen(self.command(argv), **settings) as process:
            child_pid = None
            try:
                yield process
            finally:
                if process.poll() is None:
                    child_pid = _find_child_pid(
                        process.pid
                    )  # nsenter waits for it; killed alone, it would leave it behind
                for pid in filter(None, (child_pid, process.pid)):
                    if process.poll() is None:
                        _kill_process(pid)

    def enter_network(self) -> None:
        """Move the calling thread, and the threads that it will start, into this host's network."""
        with open(f"/proc/{self.pid}/ns/net") as network:
            if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), 0):
                raise OSError(ctypes.get_errno(), "setns")

    def deafen(self, *others: Host) -> None:
        """Let no packet of these hosts arrive, and again those of all others."""
        policy = "xfrm policy add src {} dst {} dir in action block"
        lines = ["xfrm policy flush", *(policy.format(other.address, self.address) for other in others)]
        self.run(["ip", "-batch", "-"], input="\n".join(lines) + "\n")

    def slow_down(self, mbit: int) -> None:
        """Send no faster than so many megabits a second."""
        self.run(f"tc qdisc add dev eth0 root tbf rate {mbit}mbit burst 256kb latency 200ms".split())


@contextmanager
def start_hosts(count: int) -> Iterator[list[Host]]:
    """`count` (1 to 250) hosts on one bridge, with addresses 10.77.0.1 and so on. They know no other network."""
    with ExitStack() as stack:
        switch = Host(stack.enter_context(_start_namespace_process()), "")
        switch.run(["ip", "link", "add", "bridge", "type", "bridge"])
        switch.run(["ip", "link", "set", "bridge", "up"])
        new_hosts = []
        for k in range(count):
            host = Host(stack.enter_context(_start_namespace_process()), f"10.77.0.{k + 1}")
            add = f"ip link add port{k} type veth peer name eth0 netns {host.pid}".split()
            subprocess.run(["nsenter", "--target", str(switch.pid), "--net", *add], check=True)  # its pids are ours
            switch.run(f"ip link set port{k} master bridge up".split())
            host.run(f"ip address add {host.address}/24 dev eth0".split())
            host.run(["ip", "link", "set", "eth0", "up"])
            new_hosts.append(host)
        yield new_hosts


@contextmanager
def _start_namespace_process() -> Iterator[int]:
    """The process that holds a host."""
    command = [*UNSHARE_COMMAND, "--mount-proc", "sh", "-c", HOST_INIT_SCRIPT]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "there\n"
            yield _find_child_pid(process.pid)
        finally:
            process.kill()  # and with it the other, its child, and all processes in the namespaces of that


def _find_child_pid(pid: int) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return int(children[0]) if children else 0


def _kill_process(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
