"""Made the table, the databases and the report beside this program, with the byzflow of this release."""

from pathlib import Path

import numpy as np
from click.testing import CliRunner

from byzflow.cli import group

noise = np.random.default_rng(0).normal(size=(120, 2))
rows = [f"{1000 + 7 * row + row % 3},{x + row // 60 / 2:.2f},{y:.2f},{row // 60}" for row, (x, y) in enumerate(noise)]
Path("ids.csv").write_text("\n".join(["patient_id,dose,pulse,outcome", *rows, ""]))
for name in ("ids.toml", "nan.toml"):
    assert CliRunner().invoke(group, ["sweep", name, "--on", "thread:"]).exit_code == 0
Path("ids_report.json").write_text(CliRunner().invoke(group, ["report", "ids.toml", "--format", "json"]).stdout)
