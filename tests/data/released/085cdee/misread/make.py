"""Made the checkpoints beside this program, with the byzflow of this release. It is kept to show how."""

import json
from pathlib import Path

from byzflow.cli import group
from click.testing import CliRunner


def run(*settings: str) -> float:
    words = [word for setting in settings for word in ("--set", setting)]
    output = CliRunner().invoke(group, ["run", "run.toml", "--json", *words], catch_exceptions=False).stdout
    return json.loads(output.splitlines()[-1])["metrics"]["loss"]


losses = {}
for name in ("below_the_limit.csv", "ids_with_gaps.csv", "thousands.tsv"):
    losses[name] = run(f"data.name={name}", "federation.rounds=6")
    run(f"data.name={name}", "federation.rounds=3", f"federation.checkpoint={Path(name).stem}")
Path("expected.json").write_text(json.dumps(losses, indent=1) + "\n")
for file in Path().rglob("*.previous"):
    file.unlink()
