"""Processors and memory of a process, and the features that a system lacks."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from byzflow.common import system

linux = pytest.mark.skipif(sys.platform != "linux", reason="Linux alone has control groups")


def groups(monkeypatch: pytest.MonkeyPatch, folder: Path, own: str, files: dict[str, str]) -> None:
    """This process is in these control groups, which have these files."""
    monkeypatch.setattr(system, "SELF", folder / "self")
    monkeypatch.setattr(system, "GROUPS", folder / "groups")
    for name, text in {"self/cgroup": own, **{f"groups/{name}": text for name, text in files.items()}}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@linux
def test_a_scheduler_may_allow_fewer_processors() -> None:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(before)})
    try:
        assert system.count_processors() == 1
    finally:
        os.sched_setaffinity(0, before)


VERSION_1 = {
    "cpu,cpuacct/box/cpu.cfs_quota_us": "300000",
    "cpu,cpuacct/box/cpu.cfs_period_us": "100000",
    "cpu,cpuacct/cpu.cfs_quota_us": "-1",
    "cpu,cpuacct/cpu.cfs_period_us": "100000",
    "memory/memory.limit_in_bytes": "7000",
}


@linux
@pytest.mark.parametrize(
    ("own", "files", "processors", "memory"),
    [
        ("0::/a/b\n", {"a/cpu.max": "150000 100000", "a/memory.max": "5000", "a/b/cpu.max": "max 100000"}, 2, 5000),
        ("0::/\n", {"cpu.max": "20000 100000\n", "memory.max": "max\n"}, 1, None),
        ("3:cpu,cpuacct:/box\n2:memory:/elsewhere\n", VERSION_1, 3, 7000),
        ("", {}, 64, None),
    ],
    ids=["a group above", "a container", "version 1", "no limit"],
)
def test_a_container_may_allow_less(
    own: str, files: dict[str, str], processors: int, memory: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    total = system.get_total_memory()
    groups(monkeypatch, tmp_path, own, files)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    assert system.count_processors() == processors
    assert system.get_total_memory() == memory if memory else system.get_total_memory() >= total


@pytest.mark.slow
def test_without_proc_a_process_still_has_a_limit_of_memory() -> None:
    code = """
import sys, time
from pathlib import Path
from byzflow.common import system
system.SELF = Path("/nowhere")
system.limit_memory(50 << 20)
kept = [b"x" * (20 << 20)]
print("a little", flush=True)
while True:
    kept.append(b"x" * (20 << 20))
    time.sleep(0.1)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stdout == "a little\n", done.stderr
    assert done.returncode == system.OUT_OF_MEMORY_EXIT_CODE


def test_a_drive_that_syncs_no_folders_is_no_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    system.sync_folder(tmp_path)
    failing = [errno.EACCES, errno.EINVAL, errno.EIO]

    def no(_: object) -> None:
        raise OSError(failing.pop(0), "no")

    monkeypatch.setattr(os, "fsync", no)
    system.sync_folder(tmp_path)
    system.sync_folder(tmp_path)
    with pytest.raises(OSError, match="no"):  # a broken disk
        system.sync_folder(tmp_path)


def test_free_descriptors_are_estimated_without_dev_fd(monkeypatch: pytest.MonkeyPatch) -> None:
    known = system.count_free_descriptors()

    def no(_: object) -> None:
        raise FileNotFoundError

    monkeypatch.setattr(os, "listdir", no)
    assert 0 < system.count_free_descriptors() <= known + 1000
