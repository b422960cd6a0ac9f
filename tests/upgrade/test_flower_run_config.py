"""A run-config with a removed key never trains with other settings than it did, nor restarts a stored run."""

import shutil
from pathlib import Path

import pytest
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import SpecError
from byzflow_flower import Robust
from byzflow_flower.robust.strategy import get_run
from tests.released.releases import FOLDER, import_program


@pytest.fixture
def app(tmp_path, monkeypatch):
    """The app of a release whose run-config has `checkpoint = "checkpoint"`, in a copy of its folder."""
    shutil.copytree(FOLDER / "085cdee" / "flower", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return import_program(tmp_path / "app.py")


@pytest.mark.parametrize("file", ["flower.safetensors", "flower.safetensors.previous"])
def test_the_bare_key_of_a_stored_run_is_refused(app, file):
    Path("checkpoint/flower.safetensors").rename(f"checkpoint/{file}")
    audit = Path("audit.jsonl").read_bytes()
    with pytest.raises(SpecError, match="rename the key to robust-checkpoint"):
        app.robust()
    with pytest.raises(SpecError, match="rename the key to robust-checkpoint"):
        Robust.from_run_config(FedAvg(), {"checkpoint": "checkpoint"}, checkpoint="another")
    assert Path("audit.jsonl").read_bytes() == audit


def test_the_stored_run_resumes_with_the_prefix(app):
    app.run(app.robust(**{"robust-checkpoint": "checkpoint"}), 5)
    assert sorted(set(app.CALLS)) == [4, 5]


def test_an_app_may_pass_its_own_key_as_the_argument(app):
    Robust.from_run_config(FedAvg(), {"checkpoint": "checkpoint"}, checkpoint=Path("checkpoint").absolute())


def test_an_empty_prefixed_key_leaves_the_bare_one_to_the_app(app, caplog):
    app.run(app.robust(**{"robust-checkpoint": ""}), 1)
    assert set(app.CALLS) == {1}
    assert "robust-checkpoint" not in caplog.text


@pytest.mark.parametrize("value", ["distilbert-base-uncased", "audit.jsonl", "s3://bucket/run", "x" * 300, "\0", 5])
def test_a_bare_key_without_a_stored_run_saves_nothing_and_warns(app, value, caplog, tmp_path):
    files = set(tmp_path.iterdir())
    app.robust(checkpoint=value)
    assert set(tmp_path.iterdir()) == files
    assert "ignores the key 'checkpoint'; did you mean 'robust-checkpoint'?" in caplog.text


def test_the_removed_key_of_the_fraction_is_refused_unless_a_fraction_is_set():
    with pytest.raises(SpecError, match="rename byzantine-fraction to robust-fraction"):
        Robust.from_run_config(FedAvg(), {"byzantine-fraction": 0.4})
    strategy = Robust.from_run_config(FedAvg(), {"byzantine-fraction": 0.4, "fraction": 0.3})
    assert get_run(strategy).rule.fraction == 0.3
