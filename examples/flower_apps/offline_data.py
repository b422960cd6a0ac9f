"""The data of `try_offline.py`, with the columns of the apps' data sets. Installed packages bring it."""

import ast
import itertools
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import datasets
import numpy as np
from sklearn.datasets import load_digits, load_iris

TEST = 360  # images that no client has
WORDS = ["yes", "no", "up", "down", "left", "right", "on", "off", "stop", "go"]


def images(column: str, side: int, colours: int, train: int | None = None, test: int = TEST) -> datasets.DatasetDict:
    """Return scikit-learn's handwritten digits as images of another size."""
    from PIL import Image

    pixels, labels = load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(labels))
    pictures = [Image.fromarray((each.reshape(8, 8) * 15.9).astype(np.uint8)).resize((side, side)) for each in pixels]
    if colours == 3:
        pictures = [each.convert("RGB") for each in pictures]
    features = datasets.Features({column: datasets.Image(), "label": datasets.ClassLabel(num_classes=10)})

    def part(places: np.ndarray) -> datasets.Dataset:
        found = {column: [pictures[i] for i in places], "label": [int(labels[i]) for i in places]}
        return datasets.Dataset.from_dict(found, features=features)

    return datasets.DatasetDict({"train": part(order[TEST:][:train]), "test": part(order[:test])})


def irises() -> datasets.DatasetDict:
    """Return scikit-learn's irises, each ten times with small noise."""
    values, species = load_iris(return_X_y=True)
    rng = np.random.default_rng(0)
    order = rng.permutation(10 * len(species))
    values, species = np.tile(values, (10, 1))[order], np.tile(species, 10)[order]
    values += 0.05 * rng.normal(size=values.shape)
    names = ["sepal_length", "sepal_width", "petal_length", "petal_width"]
    columns = {name: values[:, place].tolist() for place, name in enumerate(names)}
    return datasets.DatasetDict({"train": datasets.Dataset.from_dict(columns | {"species": species.tolist()})})


def first_lines(package: str) -> list[str]:
    """Return the first lines of the docstrings of an installed package."""
    folder = Path(import_module(package).__path__[0])
    found: dict[str, None] = {}  # in order, each once
    paths = (path for path in sorted(folder.rglob("*.py")) if "tests" not in path.parts)
    for path in paths:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and (text := ast.get_docstring(node)):
                found[text.partition("\n")[0]] = None
    return [line for line in found if len(line.split()) > 4]


def sentences(size: int = 600) -> datasets.DatasetDict:
    """Return sentences on graphs (label 0) and on machine learning (1), from networkx and scikit-learn."""
    rng = np.random.default_rng(0)
    rows = [
        {"text": str(text), "label": label}
        for label, package in enumerate(["networkx", "sklearn"])
        for text in rng.choice(first_lines(package), size // 2, replace=False)
    ]
    return datasets.DatasetDict({"train": datasets.Dataset.from_list([rows[i] for i in rng.permutation(size)])})


def instructions() -> datasets.DatasetDict:
    """Return instructions to repeat a word, each with the word as its output."""
    words = ["red", "green", "blue", "white", "black", "brown", "pink", "grey"]
    task = "Below is an instruction that describes a task. Write a response that appropriately completes the request."
    rows = []
    for word in np.random.default_rng(0).choice(words, 2000).tolist():
        asked = f"Repeat the word {word}"
        text = f"{task}\n\n### Instruction:\n{asked}\n\n### Response:\n{word}"
        rows.append({"instruction": asked, "input": "", "output": word, "text": text})
    return datasets.DatasetDict({"train": datasets.Dataset.from_list(rows)})


def spoken(speakers: Sequence[int], words: int) -> datasets.Dataset:
    """Return some of the `WORDS`, spoken by synthetic voices of espeak-ng that differ in accent, speed and pitch."""
    from scipy.signal import resample

    accents, variants = ["en-us", "en-gb", "en-gb-scotland", "en-029"], ["m1", "m3", "m7", "f1", "f2", "f4"]
    voices = list(itertools.product(accents, variants))
    rows = []
    for speaker in speakers:
        rng = np.random.default_rng(speaker)
        accent, variant = voices[speaker % len(voices)]
        voice = ["-v", f"{accent}+{variant}", "-s", str(rng.integers(120, 200)), "-p", str(rng.integers(20, 80))]
        for label in rng.permutation(len(WORDS))[:words].tolist():
            wave = subprocess.run(["espeak-ng", "--stdout", *voice, WORDS[label]], capture_output=True, check=True)
            sound = np.frombuffer(wave.stdout[44:], np.int16) / 2**15  # 22,050 a second, after the header
            sound = resample(sound, len(sound) * 16000 // 22050).astype(np.float32)
            rows.append(_clip(sound, label, f"speaker {speaker}"))
    return datasets.Dataset.from_list(rows)


def _clip(sound: np.ndarray, label: int, speaker: str) -> dict[str, Any]:
    audio = {"array": sound, "sampling_rate": 16000}
    return {
        "file": "",
        "audio": audio,
        "label": label,
        "is_unknown": False,
        "speaker_id": speaker,
        "utterance_id": 0,
    }


def speech() -> datasets.DatasetDict:
    """Return spoken words of 25 speakers, and of ten others for the tests."""
    noise = np.random.default_rng(0).normal(0, 0.01, 17000).astype(np.float32)
    noises = datasets.Dataset.from_list([_clip(noise, 35, "speaker 0")] * 5)  # as many as in the real data
    others = spoken(range(35, 45), 5)
    train = datasets.concatenate_datasets([spoken(range(25), 4), noises])
    return datasets.DatasetDict({"train": train, "validation": others, "test": others})


OFFLINE: dict[str, Callable[[], datasets.DatasetDict]] = {
    "uoft-cs/cifar10": lambda: images("img", 32, 3),
    "ylecun/mnist": lambda: images("image", 28, 1),
    "zalando-datasets/fashion_mnist": lambda: images("image", 28, 1),
    "nelorth/oxford-flowers": lambda: images("image", 64, 3, train=600, test=200),
    "hitorilabs/iris": irises,
    "stanfordnlp/imdb": sentences,
    "vicgalle/alpaca-gpt4": instructions,
    "speech_commands": speech,
}
loaded: dict[str, datasets.DatasetDict] = {}
folder = tempfile.TemporaryDirectory()  # what an app computes from files is remembered beside them


def load_dataset(path: str, name: str | None = None, split: str | None = None, **options: Any) -> Any:
    """Return a data set as `datasets.load_dataset` does, without the internet."""
    if path not in OFFLINE:
        raise SystemExit(f"there is no offline data for {path!r}, only for {', '.join(OFFLINE)}")
    if path not in loaded:
        place = Path(folder.name, str(len(loaded)))
        OFFLINE[path]().save_to_disk(place)
        loaded[path] = datasets.DatasetDict.load_from_disk(place)
    return loaded[path] if split is None else loaded[path][split]
