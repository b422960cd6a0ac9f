"""A table of four unequal sites, and `byzflow run` with the model "linear" on it."""

import json

import numpy as np
from click.testing import CliRunner

from benchmarks.sites import site_tables
from byzflow.cli import group

SITE_SIZES = (300, 120, 60, 4)
LABEL_GENERATORS = {
    "regression": lambda score, random: f"{100 + 20 * score + 5 * random.normal():.2f}",
    "two classes": lambda score, random: "yes" if score + random.logistic() > 2 else "no",
    "three classes": lambda score, random: "abc"[int(np.digitize(score + random.logistic(), [-1, 1]))],
}


def draw_rows_per_site(kind, seed=0):
    """Return sites that differ in age, with two columns that are nearly equal. The smallest site is unusual."""
    random, sites = np.random.default_rng(seed), []
    for place, size in enumerate(SITE_SIZES):
        rows = []
        for age, dose in random.normal([place - 1, 0], 1, (size, 2)):
            ward = random.choice(["east", "north", "west"])
            score = age - dose + (ward == "west") + 6 * (size == 4)
            cells = f"{50 + 10 * age:.1f}", f"{dose:.3f}", f"{dose + 0.02 * random.normal():.3f}", ward
            rows.append(
                dict(zip(("age", "dose", "again", "ward"), cells, strict=True))
                | {"y": LABEL_GENERATORS[kind](score, random)}
            )
        sites.append(rows)
    return sites


def write_table_and_config(folder, kind, **sections):
    rows = [row | {"site": f"site {place}"} for place, site in enumerate(draw_rows_per_site(kind)) for row in site]
    data = {"name": site_tables.write_rows(folder / "all.csv", rows), "label": "y", "partition": "column:site"}
    data["person"] = "row"
    data["task"] = "regression" if kind == "regression" else "classification"
    model = {"name": "linear", "file": str(folder / "model.safetensors")}
    settings = {"nodes": {"count": len(SITE_SIZES)}, "data": data, "model": model} | sections
    (folder / "run.json").write_text(json.dumps(settings))
    return settings


def invoke_run(folder, *arguments):
    result = CliRunner().invoke(group, ["run", str(folder / "run.json"), *arguments])
    assert result.exit_code == 0, result.output
    return result
