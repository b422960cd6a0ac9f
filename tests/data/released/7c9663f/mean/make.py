"""Made the files beside this program, with the byzflow of this release. It is kept to show how."""

import json
import tempfile
from pathlib import Path

import program
from byzflow.cli import group
from byzflow.config import config
from byzflow.config.build import deploy
from click.testing import CliRunner


def run(*settings: str) -> float:
    words = [word for setting in settings for word in ("--set", setting)]
    output = CliRunner().invoke(group, ["run", "mean.toml", "--json", *words], catch_exceptions=False).stdout
    return json.loads(output.splitlines()[-1])["metrics"]["loss"]


with tempfile.TemporaryDirectory() as folder:
    expected = {
        "loss": run(f"federation.checkpoint={folder}/file"),
        "loss with foolsgold": run(f"federation.checkpoint={folder}/foolsgold", "aggregation.aggregator=foolsgold"),
        "model": program.train(4, f"{folder}/python"),
        "registration": deploy(config.load("mean.toml"), "star").contract.registration(0).body,
    }
run("federation.rounds=3")
program.train(2, "python_checkpoint")
Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")
for file in Path().rglob("*.previous"):
    file.unlink()
