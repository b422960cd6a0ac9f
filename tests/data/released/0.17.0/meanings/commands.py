"""The commands, with a small task of the user's own."""

import csv
import json
from pathlib import Path

import torch

from .tools import program, read_json, read_output, run_command

FILE = f"""
federation.rounds = 2
nodes.count = 5
data.name = "{__name__}:load"
model.name = "{__name__}:make_model"
"""


def load():
    """Return 20 samples for training and 6 for tests. All samples of a node fit into one batch."""
    k = torch.arange(26)
    x = torch.stack([torch.sin(1.7 * k) + k % 2, torch.cos(0.9 * k) - k % 2], dim=1)
    return x[:20], k[:20] % 2, x[20:], k[20:] % 2


def make_model():
    module = torch.nn.Linear(2, 2)
    for parameter in module.parameters():
        torch.nn.init.zeros_(parameter)
    return module


def run(*settings):
    """Return the test loss after the run with these settings."""
    Path("run.toml").write_text(FILE)
    return read_json("run", "run.toml", *(word for setting in settings for word in ("--set", setting)))["metrics"][
        "loss"
    ]


@program
def run_with_defaults():
    return {
        "honest": run(),
        "f=1": run("aggregation.f=1"),
        "an attacker": run("nodes.byzantine=1"),
        "an attacker, mean": run("nodes.byzantine=1", "aggregation.aggregator=mean"),
        "an attacker, mesh": run("nodes.byzantine=1", "federation.topology=mesh"),
    }


@program
def run_with_keys_of_the_training():
    settings = ("worker_momentum=0.5", "local_steps=3", "local_epochs=2", "milestones=[1]")
    return {setting: run("aggregation.aggregator=mean", f"training.{setting}") for setting in settings}


@program
def run_as_papers_train():
    settings = ("training.optimizer=adam", "training.lr_schedule=cosine", "data.standardize=true", "model.init_std=0.5")
    return {setting: run("aggregation.aggregator=mean", setting) for setting in settings}


@program
def sweep_and_report():
    each = '[sweep.each]\n"aggregation.aggregator" = ["mean", "median"]\n'
    Path("sweep.toml").write_text(f"{FILE}nodes.byzantine = 1\n{each}")
    read_output("sweep", "sweep.toml", "--on", "thread:", "--jobs", "1")
    return {"report": json.loads(read_output("report", "sweep.toml", "--metric", "loss", "--format", "json"))}


@program
def run_with_a_falling_step_and_a_mean_result():
    return {
        "inverse_sqrt": run("training.lr_schedule=inverse_sqrt"),
        "mean_of_last": run("metrics.every=1", "metrics.mean_of_last=2"),
    }


@program
def run_with_clamped_rules():
    figures = {}
    for rule, topology in (("clamped_mean", "star"), ("clamped_gossip", "complete")):
        settings = [f"aggregation.aggregator={rule}", f"federation.topology={topology}", "nodes.byzantine=1"]
        for attack in ("sign_flip(scale=10.0)", "one_answer", "small_arrays"):
            figures[f"{rule}, {attack}"] = run(*settings, f"attack.name={attack}")
    return figures


@program
def run_with_covert_push():
    attacks = "covert_push", "covert_push(arrays=small, share=1.0, signs=true)"
    settings = "aggregation.aggregator=clamped_mean", "nodes.byzantine=1"
    return {attack: run(*settings, f"attack.name={attack}") for attack in attacks}


@program
def run_with_poisoned_fl():
    return run("aggregation.aggregator=clamped_mean", "nodes.byzantine=1", "attack.name=poisoned_fl")


@program
def sweep_with_names_and_spreads():
    tables = """
    [sweep.each]
    "aggregation.aggregator" = ["mean", "krum(f=1)"]
    [sweep.mean]
    "federation.seed" = [0, 1, 2]
    [sweep.names]
    "krum(f=1)" = "The Krum"
    """

    def report(kind, *words):
        return read_output("report", "sweep.toml", "--format", kind, *words)

    def read_cells(*words):
        cells = json.loads(report("json", "--metric", "loss", *words))
        return [cell | {"note": bool(cell["note"])} for cell in cells]

    Path("sweep.toml").write_text(FILE + tables)
    read_output("sweep", "sweep.toml", "--on", "thread:", "--jobs", "1")
    figures = {spread: read_cells("--spread", spread) for spread in ("interval", "std", "sem", "range")}
    figures["seeds"] = read_cells("--seeds")
    accuracy = json.loads(report("json"))[0]["accuracy"]
    figures["in per cent"] = [f"{100 * accuracy:.1f}" in report("md", *flags) for flags in ([], ["--percent"])]
    figures["booktabs"] = [word in report("booktabs") for word in (r"\toprule", "The Krum")]
    figures["bib"] = "{blanchard2017krum," in report("bib")
    figures["the note names its key"] = "federation.exchange" in report("md")
    Path("sweep.toml").write_text(f'{FILE}[sweep]\nfollows = ["federation.exchange"]{tables}')
    return figures | {"the note, with follows": "federation.exchange" in report("md")}


@program
def describe_a_table():
    rows = [[f"p{k}", "" if k == 3 else 20 + k * 7 % 31, "no" if k % 3 else "yes", "ab"[k % 2]] for k in range(60)]
    with open("table.csv", "w", newline="") as file:
        csv.writer(file).writerows([["id", "age", "smoker", "outcome"], *rows])
    Path("table.toml").write_text('data = {name = "table.csv", label = "outcome", person = "row"}')
    description = read_json("describe", "table.toml")
    columns = [{key: value for key, value in each.items() if key != "reason"} for each in description["columns"]]
    return {"label": description["label"], "columns": columns}


@program
def theory_advice_and_exit_codes():
    Path("run.toml").write_text(FILE)
    bounds = read_json("theory", "--n", "10", "--f", "2", "trimmed_mean", "median")
    advice = [read_json("advise", graph, "--nodes", "8") for graph in ("ring", "complete")]
    return {
        "theory": [{key: each[key] for key in ("valid", "kappa_lower", "kappa_upper")} for each in bounds],
        "advise": [{key: each[key] for key in ("verdict", "f", "aggregator")} for each in advice],
        "a right file": run_command("run", "run.toml", "--check")[0],
        "an unknown key": run_command("run", "run.toml", "--set", "training.rate=1")[0],
        "too many attackers": run_command("run", "run.toml", "--set", "nodes.byzantine=3")[0],
    }
