"""A fixture that writes a Flower app without `Robust`, for `byzflow try`."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from byzflow_flower.cli.new_app import write_app


@pytest.fixture
def app_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An app as Flower teaches it: a strategy with a loop of its own, that saves the model where it runs."""
    write_app("tried-app", tmp_path)
    folder = tmp_path / "tried-app"
    server = folder / "tried_app" / "server_app.py"
    text = server.read_text()
    text = re.sub(r"(?s)Robust\.from_run_config\(\s+FedAvg(\(.*?\)),.*?\n    \)", r"OwnLoop\1", text)
    text = text.replace("from byzflow_flower import ClientLoss, Robust\n", "")
    server.write_text(text + OWN_LOOP_SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield folder
    for module in [name for name in sys.modules if name.partition(".")[0] == "tried_app"]:
        del sys.modules[module]


OWN_LOOP_SOURCE = """

class OwnLoop(FedAvg):
    def __init__(self, fraction_evaluate):
        super().__init__(fraction_evaluate=fraction_evaluate)

    def start(self, grid, initial_arrays, num_rounds, evaluate_fn):
        print("noise")
        result = super().start(grid, initial_arrays, num_rounds, evaluate_fn=evaluate_fn)
        open("final_model.pt", "w").close()
        return result
"""
