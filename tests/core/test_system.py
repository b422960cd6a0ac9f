"""Processors and memory of a process, and the features that a system lacks."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from byzflow.common import system

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="Linux alone has control groups")


def mock_cgroups(monkeypatch: pytest.MonkeyPatch, folder: Path, membership: str, files: dict[str, str]) -> None:
    """This process is in these control groups, which have these files."""
    monkeypatch.setattr(system, "SELF", folder / "self")
    monkeypatch.setattr(system, "GROUPS", folder / "groups")
    for name, text in {"self/cgroup": membership, **{f"groups/{name}": text for name, text in files.items()}}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@needs_linux
def test_a_scheduler_may_allow_fewer_processors() -> None:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(before)})
    try:
        assert system.count_processors() == 1
    finally:
        os.sched_setaffinity(0, before)


CGROUP_V1_FILES = {
    "cpu,cpuacct/box/cpu.cfs_quota_us": "300000",
    "cpu,cpuacct/box/cpu.cfs_period_us": "100000",
    "cpu,cpuacct/cpu.cfs_quota_us": "-1",
    "cpu,cpuacct/cpu.cfs_period_us": "100000",
    "memory/memory.limit_in_bytes": "7000",
}


@needs_linux
@pytest.mark.parametrize(
    ("membership", "files", "processors", "memory"),
    [
        ("0::/a/b\n", {"a/cpu.max": "150000 100000", "a/memory.max": "5000", "a/b/cpu.max": "max 100000"}, 2, 5000),
        ("0::/\n", {"cpu.max": "20000 100000\n", "memory.max": "max\n"}, 1, None),
        ("3:cpu,cpuacct:/box\n2:memory:/elsewhere\n", CGROUP_V1_FILES, 3, 7000),
        ("", {}, 64, None),
    ],
    ids=["a group above", "a container", "version 1", "no limit"],
)
def test_a_container_may_allow_less(
    membership: str,
    files: dict[str, str],
    processors: int,
    memory: int,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    total = system.get_total_memory()
    mock_cgroups(monkeypatch, tmp_path, membership, files)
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
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert process.stdout == "a little\n", process.stderr
    assert process.returncode == system.OUT_OF_MEMORY_EXIT_CODE


def test_a_drive_that_syncs_no_folders_is_no_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    system.sync_folder(tmp_path)
    error_codes = [errno.EACCES, errno.EINVAL, errno.EIO]

    def raise_next_os_error(_: object) -> None:
        raise OSError(error_codes.pop(0), "no")

    monkeypatch.setattr(os, "fsync", raise_next_os_error)
    system.sync_folder(tmp_path)
    system.sync_folder(tmp_path)
    with pytest.raises(OSError, match="no"):  # a broken disk
        system.sync_folder(tmp_path)


def test_free_descriptors_are_estimated_without_dev_fd(monkeypatch: pytest.MonkeyPatch) -> None:
    exact_count = system.count_free_descriptors()

    def raise_file_not_found(_: object) -> None:
        raise FileNotFoundError

    monkeypatch.setattr(os, "listdir", raise_file_not_found)
    assert 0 < system.count_free_descriptors() <= exact_count + 1000
