"""A file that cannot be looked up for a moment, as after a stale handle on NFS, does not count as absent."""

import errno
import os

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.common.files.lookup import is_regular_file, path_exists
from byzflow.common.files.output_files import check_kind, keep_earlier_result, replace_file
from byzflow.errors import ByzflowError
from byzflow.federation import Checkpoint
from byzflow.transport.keys import Keys
from byzflow_flower import Robust
from tests.flower.federation import make_grid, run_strategy


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def check_files_are_kept(monkeypatch, folder, prefix, action):
    """The action must raise, and change no file, while those with this prefix are stale."""
    before, real_stat = read_files(folder), os.stat
    assert any(path.name.startswith(prefix) for path in before)

    def stat(path, *arguments, **options):
        if os.path.basename(str(path)).startswith(prefix):
            raise OSError(errno.ESTALE, "Stale file handle")
        return real_stat(path, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", stat)
        with pytest.raises(ByzflowError, match=f"{prefix}.*Stale file handle"):
            action()
    assert read_files(folder) == before


def test_a_path_without_a_file_is_absent(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    for name in ("missing", "file/below", "loop", "x" * 999, "\0"):
        assert not path_exists(tmp_path / name)
        assert not is_regular_file(tmp_path / name)
    assert path_exists(tmp_path / "loop", follow_symlinks=False)
    assert (path_exists(tmp_path), is_regular_file(tmp_path), is_regular_file(tmp_path / "file")) == (True, False, True)


def test_flower_does_not_start_anew(monkeypatch, tmp_path):
    def train(rounds=3):
        run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(), rounds)

    train(2)
    check_files_are_kept(monkeypatch, tmp_path, "flower.safetensors", train)


def test_a_federation_does_not_start_anew(monkeypatch, tmp_path):
    def train():
        data = torch.randn(8, 2), torch.randint(2, (8,))
        nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), data) for _ in range(3)]
        byzflow.Federation(nodes, "star", "mean", begin="copy", checkpoint=Checkpoint(tmp_path)).train(2)

    train()
    check_files_are_kept(monkeypatch, tmp_path, "federation.safetensors", train)


def test_a_key_is_not_replaced(monkeypatch, tmp_path):
    Keys.new("site", tmp_path)
    check_files_are_kept(monkeypatch, tmp_path, "own.key", lambda: Keys.new("site", tmp_path))


def test_an_output_file_is_not_replaced(monkeypatch, tmp_path):
    file = tmp_path / "notes.txt"
    file.write_text("today")
    (tmp_path / "notes-earlier.txt").write_text("yesterday")
    check_files_are_kept(monkeypatch, tmp_path, "notes.txt", lambda: check_kind(file, "predictions"))
    check_files_are_kept(monkeypatch, tmp_path, "notes.txt", lambda: replace_file(file, "new"))
    check_files_are_kept(monkeypatch, tmp_path, "notes-earlier", lambda: keep_earlier_result(file))
