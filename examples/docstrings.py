"""Texts as data for `byzflow run` and `byzflow sweep`: which package does a docstring come from?

    pip install transformers
    byzflow sweep choose-aggregator --set data.name=docstrings:load --set model.name=softmax

Run it in this folder, where byzflow finds this module. The texts are the docstrings of ten installed packages, without
the packages' names. A small pretrained model makes 384 numbers of each, which takes minutes. They are then kept in the
file docstrings.npz. The labels are facts, not the opinion of a model.
"""

import ast
import os
import re
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

Arrays = tuple[NDArray[np.float32], NDArray[np.int64], NDArray[np.float32], NDArray[np.int64]]
PACKAGES = ("torch", "sklearn", "scipy", "numpy", "matplotlib", "sympy", "networkx", "lightning", "ray", "flwr")
NAMES = re.compile(rf"\b(py)?({'|'.join(PACKAGES)}|np|plt|nx|scikit|flower|pytorch)\b", re.IGNORECASE)
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
EACH = 300  # texts of a package
FILE = Path("docstrings.npz")


@cache
def load() -> Arrays:
    """Return features and labels to train on, and those of a fifth of the texts to test on."""
    if not FILE.exists():
        given = [(text, label) for label, name in enumerate(PACKAGES) for text in docstrings(name)]
        texts, labels = zip(*given, strict=True)
        order = np.random.default_rng(0).permutation(len(texts))
        part = FILE.with_name(f"{os.getpid()}.npz")  # several processes may make it
        np.savez(part, x=features([texts[place] for place in order]), y=np.array(labels)[order])
        part.replace(FILE)
    with np.load(FILE) as found:
        x, y = found["x"], found["y"]
    test = len(y) // 5
    return x[test:], y[test:], x[:test], y[:test]


def docstrings(package: str) -> list[str]:
    """Return the beginnings of docstrings of a package, from files drawn by chance."""
    spec = find_spec(package)
    if spec is None or spec.origin is None:
        raise ImportError(f"the texts are docstrings of installed packages: pip install {package}")
    files = [file for file in sorted(Path(spec.origin).parent.rglob("*.py")) if file.stat().st_size < 40_000]
    draw, found = np.random.default_rng(0), set[str]()
    for place in draw.permutation(len(files)):
        try:
            tree = ast.parse(files[place].read_text(encoding="utf-8"))
        except SyntaxError, ValueError:
            continue
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                text = " ".join(NAMES.sub(" ", ast.get_docstring(node) or "").split())[:110]
                found |= {text} if len(text) >= 40 else set()
        if len(found) > 2 * EACH:
            break
    return [str(text) for text in draw.permutation(sorted(found))[:EACH]]


def features(texts: list[str]) -> NDArray[np.float32]:
    """Return the mean of the model's last layer for each text, (n, 384), scaled to a usual size of 0.25."""
    import torch
    from transformers import AutoModel, AutoTokenizer

    tokenizer, model = AutoTokenizer.from_pretrained(MODEL), AutoModel.from_pretrained(MODEL).eval()
    found = np.zeros((len(texts), 384), np.float32)
    by_length = sorted(range(len(texts)), key=lambda place: len(texts[place]))
    for start in range(0, len(texts), 64):
        batch = by_length[start : start + 64]
        tokens = tokenizer([texts[place] for place in batch], padding=True, truncation=True, return_tensors="pt")
        with torch.inference_mode():
            hidden, mask = model(**tokens).last_hidden_state, tokens["attention_mask"][..., None]
        mean = torch.nn.functional.normalize((hidden * mask).sum(1), dim=1)
        found[batch] = mean.numpy() * 384**0.5 / 4
    return found


if __name__ == "__main__":
    load()
