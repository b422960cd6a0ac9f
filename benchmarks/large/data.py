"""The samples of the large tasks, and their division among the clients.

The images are Fashion-MNIST and MNIST: see `benchmarks/backdoors/tasks.py`. The texts come from the source of installed
packages, so they change a little with their versions. A text's label is its package. The pretrained models are
BERT-Tiny (Turc, Chang, Lee and Toutanova) and all-MiniLM-L6-v2 (Sentence Transformers): `pip install transformers`.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.random import Generator
from safetensors.torch import load_file, save_file
from torch import Tensor

from benchmarks.backdoors import tasks as images
from benchmarks.backdoors.tasks import Arrays
from byzflow.errors import DataError

CACHE = Path(__file__).parents[2] / "build" / "large_benchmark"
SMALL_BERT, MINI_LM = "google/bert_uncased_L-2_H-128_A-2", "sentence-transformers/all-MiniLM-L6-v2"
LIBRARIES = ("torch", "sklearn", "scipy", "numpy", "matplotlib", "sympy", "networkx", "flwr")
STANDARD_LIBRARIES = ("asyncio", "email", "logging", "tkinter", "unittest", "importlib")
TEXT_TOKENS, TEXTS_PER_PACKAGE = 16, 400
MAX_FILE_BYTES = 200_000
NUM_WORDS, NUM_PREDICTED_WORDS = 4000, 200
IGNORED_LABEL = -100  # by cross_entropy
MAX_TEST_SAMPLES, MIN_CLIENT_SAMPLES = 1000, 16


def _store_on_disk(load: Callable[[], Arrays]) -> Callable[[], Arrays]:
    """Return a loader that computes its arrays only once on this machine."""

    @cache
    @wraps(load)
    def load_stored() -> Arrays:
        file = CACHE / f"{load.__name__}.safetensors"
        if not file.exists():
            CACHE.mkdir(parents=True, exist_ok=True)
            save_file({str(place): array.contiguous().clone() for place, array in enumerate(load())}, file)
        stored = load_file(file)
        return stored["0"], stored["1"], stored["2"], stored["3"]

    return load_stored


def _standardize(x: Tensor, y: Tensor, test_x: Tensor, test_y: Tensor) -> Arrays:
    mean, deviation = x.mean(), x.std()
    return (x - mean) / deviation, y, (test_x[:MAX_TEST_SAMPLES] - mean) / deviation, test_y[:MAX_TEST_SAMPLES]


def _hold_out_fifth(x: Tensor, y: Tensor) -> Arrays:
    order = torch.from_numpy(np.random.default_rng(0).permutation(len(y)))
    test, train = order.tensor_split([min(len(y) // 5, MAX_TEST_SAMPLES)])
    return x[train], y[train], x[test], y[test]


@_store_on_disk
def load_fashion() -> Arrays:
    return _standardize(*images.load_fashion())


@_store_on_disk
def load_mnist() -> Arrays:
    return _standardize(*images.load_mnist())


@_store_on_disk
def load_source_words() -> Arrays:
    """Return runs of words of Python's library, in the order of its packages. The labels are the next words."""
    texts = []
    for package in STANDARD_LIBRARIES[:5]:
        source = "".join(file.read_text(encoding="utf-8") for file in _list_source_files(package))
        texts += re.findall(r"\w+|\S", source)[:40_000]
    frequent = Counter(texts).most_common(NUM_WORDS - 1)
    numbers = {word: number for number, (word, _) in enumerate(frequent)}
    words = torch.tensor([numbers.get(word, NUM_WORDS - 1) for word in texts])
    runs = words.unfold(0, TEXT_TOKENS + 1, TEXT_TOKENS)
    x, y = runs[:, :-1], runs[:, 1:].masked_fill(runs[:, 1:] >= NUM_PREDICTED_WORDS, IGNORED_LABEL)
    is_test = torch.arange(len(runs)) % 40 == 0
    return x[~is_test], y[~is_test], x[is_test], y[is_test]


@_store_on_disk
def load_docstring_tokens() -> Arrays:
    """Return the first tokens of docstrings of eight libraries, for `SMALL_BERT`."""
    return _hold_out_fifth(*_tokenize_docstrings(SMALL_BERT, LIBRARIES))


@_store_on_disk
def load_docstring_states() -> Arrays:
    """Return the input of the last layer of `MINI_LM`, for docstrings of Python's library. Lower layers are frozen."""
    tokens, labels = _tokenize_docstrings(MINI_LM, STANDARD_LIBRARIES)
    model = import_transformers().AutoModel.from_pretrained(MINI_LM).eval()
    del model.encoder.layer[-1]
    with torch.no_grad():
        states = torch.cat([model(batch).last_hidden_state for batch in tokens.split(64)])
    return _hold_out_fifth(states, labels)


def import_transformers() -> Any:
    try:
        import transformers
    except ImportError:
        raise DataError("the pretrained tasks need transformers: pip install transformers") from None
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    return transformers


def _list_source_files(package: str) -> list[Path]:
    spec = find_spec(package)
    if spec is None or spec.origin is None:
        raise DataError(f"the texts are docstrings of installed packages: pip install {package}")
    return [file for file in sorted(Path(spec.origin).parent.rglob("*.py")) if file.stat().st_size < MAX_FILE_BYTES]


def _tokenize_docstrings(model_name: str, packages: Sequence[str]) -> tuple[Tensor, Tensor]:
    tokenizer = import_transformers().AutoTokenizer.from_pretrained(model_name)
    rows, labels = [], []
    for label, package in enumerate(packages):
        tokens = tokenizer(_read_sentences(package), truncation=True, max_length=TEXT_TOKENS)["input_ids"]
        full = [row for row in tokens if len(row) == TEXT_TOKENS][:TEXTS_PER_PACKAGE]
        rows += full
        labels += [label] * len(full)
    return torch.tensor(rows), torch.tensor(labels)


def _read_sentences(package: str) -> list[str]:
    """Return different sentences from the docstrings of a package, without its name, in random order."""
    random, files = np.random.default_rng(0), _list_source_files(package)
    sentences: set[str] = set()
    for place in random.permutation(len(files)):
        for node in ast.walk(ast.parse(files[place].read_bytes())):
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                text = re.sub(package, " ", ast.get_docstring(node) or "", flags=re.IGNORECASE)
                sentences.update(" ".join(text.split()).split(". ")[:3])
        if len(sentences) > 4 * TEXTS_PER_PACKAGE:
            break
    return [str(sentence) for sentence in random.permutation(sorted(sentences))]


def divide_samples(labels: Tensor, count: int, alpha: float, spread: float, random: Generator) -> list[np.ndarray]:
    """Return the samples of each client. Each class is divided by Dirichlet shares; runs of words by their place.

    `spread` is the standard deviation of the logarithm of a factor on each client's size.
    """
    if labels.ndim > 1:
        return np.array_split(np.arange(len(labels)), count)
    shares = random.dirichlet(np.full(count, alpha), size=int(labels.max()) + 1) * random.lognormal(0, spread, count)
    limits = (shares / shares.sum(1, keepdims=True)).cumsum(1)[labels.numpy(), :-1]
    owners = (random.random((len(labels), 1)) > limits).sum(1)
    for client in range(count):
        lack = MIN_CLIENT_SAMPLES - np.count_nonzero(owners == client)
        spare = np.flatnonzero(owners == np.bincount(owners).argmax())
        owners[spare[: max(0, lack)]] = client
    return [np.flatnonzero(owners == client) for client in range(count)]
