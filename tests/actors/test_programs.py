"""The programs that a call has started end with its worker, and keep the terminal."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask
from byzflow.errors import WorkerDied
from tests.transport.hub_links import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux marks programs")]


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def start_program(setup="", **options):
    """Start a program whose parent, a shell, has ended."""
    command = f"{setup}\nsleep 600 >/dev/null & echo $!"
    return int(subprocess.run(["/bin/sh", "-c", command], stdout=subprocess.PIPE, check=True, **options).stdout)


def start_programs():
    return [start_program(), start_program("trap '' TERM", env={}), start_program(start_new_session=True)]


@pytest.mark.parametrize("ending", ["timeout", "crash", "shutdown"])
def test_programs_end_with_their_worker_and_not_with_another(ending):
    def pin(name, fn, *args, **options):
        return SubTask(fn, args, affinity=name, require=True, **options)

    async def main():
        async with ActorPool(ActorPoolConfig("process:", 2, name="w")) as pool:
            pids, other_pid = await pool.run_many([pin("w-0", start_programs), pin("w-1", start_program)])
            assert all(map(is_running, pids))
            if ending != "shutdown":
                task = pin("w-0", os._exit, 3) if ending == "crash" else pin("w-0", time.sleep, 600, timeout=1)
                with pytest.raises(WorkerDied):
                    await pool.run_subtask(task)
                assert not any(map(is_running, pids))
                assert is_running(other_pid)
        assert not any(map(is_running, [other_pid, *pids[:2]]))
        if ending == "shutdown":  # of an idle worker, which leaves a detached program alone
            assert is_running(pids[2])
            os.kill(pids[2], signal.SIGKILL)

    asyncio.run(main())


OWNER = """
import fcntl, os, subprocess, termios
from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, calls, run_blocking

def ask():
    answer = open("/dev/tty").readline().strip()
    program = subprocess.Popen(["sleep", "600"], stdout=subprocess.DEVNULL)
    print(answer, program.pid)
    program.wait()

async def main():
    async with ActorPool(ActorPoolConfig("process:")) as pool:
        await pool.run_subtask(SubTask(ask))

fcntl.ioctl(0, termios.TIOCSCTTY)
calls.CANCEL_WAIT_S = 0.1
run_blocking(main())
"""


@pytest.mark.parametrize("ending", [signal.SIGINT, pytest.param(signal.SIGKILL, marks=pytest.mark.weekly)])
def test_a_worker_reads_the_terminal_and_its_program_ends_with_the_owner(ending):
    keyboard, terminal = os.openpty()
    code = f"import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n{OWNER}"
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    pipes = {"stdin": terminal, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-c", code], env=environment, start_new_session=True, **pipes) as owner:
        try:
            os.write(keyboard, b"hello\n")
            answer, pid = owner.stdout.readline().split()
            assert answer == b"hello"
            if ending == signal.SIGINT:
                os.write(keyboard, b"\x03")
            else:
                owner.kill()
            assert owner.wait(300) == -ending
            asyncio.run(wait_until(lambda: not is_running(int(pid))))
        finally:
            owner.kill()
            os.close(keyboard)
            os.close(terminal)
