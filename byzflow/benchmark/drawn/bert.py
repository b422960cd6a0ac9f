"""BERT-Tiny (Turc, Chang, Lee and Toutanova) and its texts. The first use downloads it from the Hugging Face Hub.

The texts are docstrings of Python's standard library, labelled by package, so they vary a little with its version.
"""

from __future__ import annotations

import re
import sysconfig
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from random import Random

import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn import functional

from byzflow.errors import DataError

REPOSITORY = "google/bert_uncased_L-2_H-128_A-2"
LAYERS, HEADS, WIDTH, NORM_EPSILON = 2, 2, 128, 1e-12
PACKAGES = ("asyncio", "email", "logging", "importlib")
TOKENS, TEXTS_PER_PACKAGE = 12, 400


@cache
def find_files() -> tuple[str, str]:
    """Return the paths of the weights and of the vocabulary. Raises DataError if they are not available."""
    if find_spec("huggingface_hub") is None:
        raise DataError("the pretrained model needs a package: pip install huggingface-hub")
    download = import_module("huggingface_hub").hf_hub_download
    try:
        return download(REPOSITORY, "model.safetensors"), download(REPOSITORY, "vocab.txt")
    except Exception as error:  # the types depend on the Hub's HTTP client
        raise DataError(f"the download of {REPOSITORY} failed ({type(error).__name__}): check the network") from error


@cache
def load_arrays(part: str) -> dict[str, Tensor]:
    """Return the arrays of "embeddings" or of "encoder.layer", without this prefix."""
    prefix = f"bert.{part}."
    arrays = load_file(find_files()[0])
    return {name.removeprefix(prefix): arrays[name] for name in sorted(arrays) if name.startswith(prefix)}


@cache
def load_texts() -> tuple[Tensor, Tensor]:
    """Return embedded texts, (texts, TOKENS, WIDTH), and their labels. The embedding is frozen."""
    pieces = Path(find_files()[1]).read_text(encoding="utf-8").split("\n")
    vocabulary = {piece: token for token, piece in enumerate(pieces)}
    texts, labels = [], []
    for label, package in enumerate(PACKAGES):
        encoded = [_tokenize(sentence, vocabulary)[:TOKENS] for sentence in _read_sentences(package)]
        complete = sorted({tokens for tokens in encoded if len(tokens) == TOKENS})
        chosen = Random(0).sample(complete, min(len(complete), TEXTS_PER_PACKAGE))
        texts += chosen
        labels += [label] * len(chosen)
    arrays = load_arrays("embeddings")
    x = arrays["word_embeddings.weight"][torch.tensor(texts)]
    x += arrays["position_embeddings.weight"][:TOKENS] + arrays["token_type_embeddings.weight"][0]
    x = functional.layer_norm(x, [WIDTH], arrays["LayerNorm.weight"], arrays["LayerNorm.bias"], NORM_EPSILON)
    return x, torch.tensor(labels)


def _tokenize(sentence: str, vocabulary: dict[str, int]) -> tuple[int, ...]:
    """Return BERT's WordPiece tokens: each word is split into the longest known pieces, from the left."""
    tokens = [vocabulary["[CLS]"]]
    for word in re.findall(r"[a-z0-9]+|[!-~]", sentence.lower()):
        start = 0
        while start < len(word):
            prefix = "##" if start else ""
            end = max(end for end in range(start + 1, len(word) + 1) if prefix + word[start:end] in vocabulary)
            tokens.append(vocabulary[prefix + word[start:end]])
            start = end
    return (*tokens, vocabulary["[SEP]"])


def _read_sentences(package: str) -> list[str]:
    sentences = []
    for file in Path(sysconfig.get_path("stdlib"), package).rglob("*.py"):
        for docstring in re.findall(r'"""(.*?)"""', file.read_text(encoding="utf-8"), re.DOTALL):
            sentences += re.split(r"\.\s", docstring)
    return sentences
