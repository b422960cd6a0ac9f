"""Tables of sites: the model `linear` with its stored files, and the data that leave a site."""

import csv
import io
import json
import math
from pathlib import Path

from byzflow.learning import load_model

from .tools import program, read_json, read_output, run_command

FILE = """
nodes.count = 4
data = {name = "sites", partition = "column:file", label = "ill", person = "row"}
model.name = "linear"
"""
SIZES = {"east": 24, "north": 32, "south": 40, "west": 80}
STORED = ("federation.checkpoint=checkpoint", "model.file=linear.safetensors", "metrics.file=rounds.jsonl")


def make_row(k):
    """Return a row with an id, a decimal comma, and a word that is rare in each site."""
    dose, diet = 2 + math.sin(1.7 * k), "fish" if k % 16 == 5 else ("meat", "plants")[k % 3 == 0]
    is_ill = dose + (diet == "meat") + math.sin(5.3 * k) > 2.7
    return f"P-{7919 * (k + 1):07};{dose:.3f};{diet};{'yes' if is_ill else 'no'}\n".replace(".", ",")


def run(*settings, flags=("--set=data.person=row",)):
    """The files of earlier releases lack the person, which only a new run needs."""
    return read_json("run", "linear.toml", *flags, *(word for setting in settings for word in ("--set", setting)))


def store():
    Path("sites").mkdir()
    for number, (site, size) in enumerate(SIZES.items()):
        rows = map(make_row, range(100 * number, 100 * number + size))
        Path("sites", f"{site}.csv").write_text("".join(["patient;dose;diet;ill\n", *rows]))
    Path("linear.toml").write_text(FILE)
    run(*STORED, "federation.rounds=3")
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def linear_is_the_pooled_fit():
    coefficients = json.dumps(run()["coefficients"])  # the solver's tolerance leaves the later digits open
    return json.loads(coefficients, parse_float=lambda text: round(float(text), 2))


@program
def linear_withstands_a_site():
    coefficients = json.dumps(run("aggregation.f=1")["coefficients"])
    return json.loads(coefficients, parse_float=lambda text: round(float(text), 2))


@program
def linear_takes_short_steps_first():
    result = run("aggregation.f=1", "federation.rounds=60")
    return {"rounds": result["rounds"], "coefficients": result["coefficients"]}


@program
def linear_refuses_a_step_size():
    return {"exit code": run_command("run", "linear.toml", "--set", "training.lr=0.5")[0]}


@program
def solver_resumes():
    earlier = json.loads(read_output("report", "rounds.jsonl", "--format", "json"))
    result = run(*STORED, "federation.rounds=5", flags=["--resume"])
    return {"was compared": earlier["is_compared"], "rounds": result["rounds"], "coefficients": result["coefficients"]}


@program
def model_keeps_the_decimal_mark():
    Path("new.csv").write_text("DIET;dose\nmeat;1,500\nplants;2,250\n")
    rows = csv.DictReader(io.StringIO(read_output("predict", "linear.safetensors", "new.csv")))
    return {
        "command": [float(row["probability_yes"]) for row in rows],
        "Python": load_model("linear.safetensors").predict_proba([{"dose": 1.5, "diet": "meat"}]),
    }


@program
def ids_and_rare_words_stay_at_their_site():
    def claim(*words):
        words = ("--claim", "--set=data.person=row", *words)
        columns = read_json("describe", "linear.toml", "sites/north.csv", *words)["columns"]
        return [{key: value for key, value in each.items() if key != "reason"} for each in columns]

    return {"default": claim(), "min_rows": claim("--set", "data.min_rows=1")}


@program
def words_need_several_people():
    diets = ["fish"] * 6 + ["meat", "plants", "plants"] * 18  # one patient eats fish, at six visits
    rows = [f"P-{k // 6:07};{2 + math.sin(k):.3f};{diet};{('no', 'yes')[k % 2]}" for k, diet in enumerate(diets)]
    Path("visits.csv").write_text("\n".join(["patient;dose;diet;ill", *rows]))

    def claim(*words):
        words = ("--claim", "--set=data.person=patient", *words)
        columns = read_json("describe", "linear.toml", "visits.csv", *words)["columns"]
        return [{key: value for key, value in each.items() if key != "reason"} for each in columns]

    return {"person": claim(), "inputs": claim('--set=data.inputs=["dose"]')}
