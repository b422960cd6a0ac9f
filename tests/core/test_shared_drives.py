"""A drive that refuses permissions and hard links, as a mounted Windows share does, loses no file."""

import errno
import os
import shutil

import pytest
import torch

from byzflow.aggregation.state import get_previous_path, read_state_file, save_state
from byzflow.common.files.output_files import link_or_copy, replace_file
from byzflow.federation.round_report import RoundFile, RoundReport
from byzflow.learning.model_files.model_file import save_model
from byzflow.transport.keys import Keys


def raise_permission_error(*arguments, **options):
    raise PermissionError(errno.EPERM, "Operation not permitted")


@pytest.fixture
def folder_without_chmod_or_link(tmp_path, monkeypatch):
    for name in ("chmod", "link"):
        monkeypatch.setattr(os, name, raise_permission_error)
    return tmp_path


def test_models_checkpoints_and_outputs_are_written_and_replaced(folder_without_chmod_or_link):
    for number in (1, 2):
        save_model(folder_without_chmod_or_link / "model.safetensors", {"w": torch.ones(1)}, number)
        save_state(folder_without_chmod_or_link / "state", {"round": number})
        replace_file(folder_without_chmod_or_link / "predictions.csv", str(number))
    assert b'"rounds":"2"' in (folder_without_chmod_or_link / "model.safetensors").read_bytes()
    assert read_state_file(get_previous_path(folder_without_chmod_or_link / "state")) == {"round": 1}
    assert (folder_without_chmod_or_link / "predictions.csv").read_text() == "2"
    assert len([*folder_without_chmod_or_link.iterdir()]) == 4


def test_a_file_of_rounds_gets_a_later_column(folder_without_chmod_or_link):
    file = RoundFile(folder_without_chmod_or_link / "rounds.csv", extend=True)
    file(RoundReport(0, 0.1, (), {"loss": 1.0}))
    file(RoundReport(1, 0.1, (), {"loss": 0.5, "auc": 0.9}))
    file.close()
    assert "auc" in (folder_without_chmod_or_link / "rounds.csv").read_text()


def test_keys_are_made(folder_without_chmod_or_link):
    pytest.importorskip("cryptography")
    assert Keys.new("north", folder_without_chmod_or_link / "keys").certificate.exists()


def test_the_copy_in_place_of_a_link_stays_private_and_is_never_half(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", raise_permission_error)
    (tmp_path / "state").touch(0o600)
    assert link_or_copy(tmp_path / "state", tmp_path / "copy")
    assert (tmp_path / "copy").stat().st_mode == (tmp_path / "state").stat().st_mode
    monkeypatch.setattr(shutil, "copyfileobj", raise_permission_error)
    with pytest.raises(PermissionError):
        link_or_copy(tmp_path / "state", tmp_path / "copy")
    assert not (tmp_path / "copy").exists()
