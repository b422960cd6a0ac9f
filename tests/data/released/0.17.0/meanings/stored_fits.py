"""Runs on tables keep their fit, their train/test split, their columns and their standardization."""

import math
from pathlib import Path

from byzflow.learning import load_model

from .tools import program, read_json

FILE = """
nodes.count = 4
data = {name = "visits", partition = "column:file", label = "ill", person = "patient"}
model.name = "softmax"
"""
MATERIALS = ("steel", "brass", "copper", "nylon", "oak", "glass", "rubber", "zinc", "cork")
RUNS = {
    "fit": ("model.name=linear", "aggregation.aggregator=auto", "aggregation.f=1", "model.keep=last"),
    "probed": ("model.name=linear",),
    "people": ("data.person=patient", "data.validation=0.2", "data.standardize=[0.5, 2.0]"),
    "columns": ("data.name=batches", "data.person=row"),
}


def write_sites(folder, count, column, make_cell):
    Path(folder).mkdir()
    for site in range(count):
        lines = [f"{column},dose,ill"]
        for k in range(60 * site, 60 * site + 60):
            dose = 2 + math.sin(1.7 * k)
            lines.append(f"{make_cell(k)},{dose:.3f},{'yes' if dose + math.sin(5.3 * k) > 2.2 else 'no'}")
        Path(folder, f"{site}.csv").write_text("\n".join(lines) + "\n")


def write_visits(count):
    write_sites("visits", count, "patient", lambda k: f"P-{k // 3:07}")


def run(name, rounds, *words):
    files = f"federation.checkpoint={name}", f"model.file={name}.safetensors"
    settings = (*RUNS[name], *files, f"federation.rounds={rounds}")
    return read_json("run", "run.toml", *words, *(f"--set={setting}" for setting in settings))


def store():
    write_visits(4)
    write_sites("batches", 4, "material", lambda k: MATERIALS[k % len(MATERIALS)])
    Path("run.toml").write_text(FILE)
    run("fit", 63)  # it ends during the search for the pooled fit
    run("probed", 100)
    run("people", 2)
    run("columns", 2)
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def search_for_the_pooled_fit_resumes():
    return run("fit", 65, "--resume")["coefficients"]


@program
def plain_fit_keeps_its_curvature():
    return run("probed", 100, "--resume")["coefficients"]


@program
def run_keeps_its_split():
    return {"loss": run("people", 4, "--resume")["metrics"]["loss"]}


@program
def run_keeps_its_columns():
    loss = run("columns", 4, "--resume")["metrics"]["loss"]
    return {"loss": loss, "shape": load_model("columns.safetensors").description.shape}


@program
def model_standardizes_its_inputs():
    return {"probabilities": load_model("people.safetensors").predict_proba([{"dose": 1.5}, {"dose": 2.8}])}
