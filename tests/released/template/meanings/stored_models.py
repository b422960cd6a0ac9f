"""Trained models for a regression and for images, with their descriptions and checkpoints."""

import csv
import io
from pathlib import Path

import numpy as np
from PIL import Image

from byzflow.learning import load_model

from .tools import program, read_json, read_output

REGRESSION = """
federation = {rounds = 5, checkpoint = "regression_checkpoint"}
nodes.count = 2
data = {name = "houses.csv", label = "price", task = "regression", person = "row"}
model = {name = "softmax", file = "regression.safetensors"}
"""
IMAGES = """
federation.rounds = 3
nodes.count = 2
data.name = "photos"
model = {name = "softmax", file = "images.safetensors"}
"""

BEST_OF_SITES = """
federation.rounds = 6
nodes.count = 4
aggregation.f = 1
data = {name = "sites", partition = "column:file", label = "y", task = "regression", person = "row"}
model = {name = "softmax", file = "best.safetensors", keep = "best"}
"""


def draw_image(k, size=4):
    pixels = (np.arange(size * size * 3).reshape(size, size, 3) * (k + 3)) % 100
    pixels[..., k % 2] += 150
    return Image.fromarray(pixels.astype(np.uint8))


def store():
    rows = [(40.5 + k * 7 % 13 * 5, "old" if k % 3 else "new") for k in range(40)]
    lines = [f"{area},{state},{1000 + 30 * area + 500 * (state == 'new')}\n" for area, state in rows]
    Path("houses.csv").write_text("".join(["area,state,price\n", *lines]))
    Path("regression.toml").write_text(REGRESSION)
    read_output("run", "regression.toml", "--set", "federation.rounds=3")
    for k in range(8):
        folder = Path("photos", ("red", "green")[k % 2])
        folder.mkdir(parents=True, exist_ok=True)
        draw_image(k).save(folder / f"{k}.png")
    Path("images.toml").write_text(IMAGES)
    read_output("run", "images.toml")
    for file in Path().rglob("*.previous"):
        file.unlink()


def predict(*words):
    return list(csv.DictReader(io.StringIO(read_output("predict", *words))))


@program
def regression_predicts_in_the_unit_of_its_target():
    rows = [{"area": 50, "state": "new"}, {"state": "old", "area": None}]
    return {
        "Python": load_model("regression.safetensors").predict(rows),
        "command": [float(row["prediction"]) for row in predict("regression.safetensors", "houses.csv")[:3]],
        "resumed": read_json("run", "regression.toml", "--resume")["metrics"]["rmse"],
    }


@program
def model_for_images_takes_raw_pixels():
    model, rows = load_model("images.safetensors"), predict("images.safetensors", "photos")
    return {
        "classes": model.classes,
        "probabilities": model.predict_proba([draw_image(10), draw_image(11)]),
        "another size": model.predict_proba([Image.new("RGB", (9, 6), (200, 30, 60))]),
        "command": {Path(row["file"]).name: float(row["probability_red"]) for row in rows},
    }


@program
def a_faulty_site_does_not_choose_the_best_round():
    Path("sites").mkdir()
    for site, slope in {"a": 1, "b": 1, "c": 1, "d": -4}.items():
        lines = [f"{k % 9 - 3.5},{slope * (k % 9 - 3.5)}\n" for k in range(80)]
        Path("sites", f"{site}.csv").write_text("".join(["x,y\n", *lines]))
    Path("best.toml").write_text(BEST_OF_SITES)
    read_output("run", "best.toml")
    return {"prediction": load_model("best.safetensors").predict([{"x": 4}])}
