"""BERT-Tiny (Turc, Chang, Lee and Toutanova) and its texts. The first use downloads it from the Hugging Face Hub.

The texts are generated from the model's vocabulary and the task's seed, so they are the same on every machine.
"""

from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.nn import functional

from byzflow.errors import DataError

REPOSITORY = "google/bert_uncased_L-2_H-128_A-2"
REVISION = "30b0a37ccaaa32f332884b96992754e246e48c5f"
LAYERS, HEADS, WIDTH, NORM_EPSILON = 2, 2, 128, 1e-12
TOPICS = ("football", "music", "disease", "election")
TOKENS, TEXTS = 12, 1600
COMMON_WORDS, TOPIC_WORDS = 8000, 150
TOPIC_SHARE = 0.3


@cache
def find_files() -> tuple[str, str]:
    """Return the paths of the weights and of the vocabulary. Raises DataError if they are not available."""
    if find_spec("huggingface_hub") is None:
        raise DataError("the pretrained model needs a package: pip install huggingface-hub")
    download = partial(import_module("huggingface_hub").hf_hub_download, revision=REVISION)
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


def generate_texts(random: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Return embedded texts, (texts, TOKENS, WIDTH), and their topics. The embedding is frozen.

    A text mixes common words with those whose embeddings are nearest to that of its topic.
    """
    pieces = Path(find_files()[1]).read_text(encoding="utf-8").split("\n")
    words = [token for token, piece in enumerate(pieces) if piece.isascii() and piece.isalpha()]
    common = np.array(words[:COMMON_WORDS])  # the vocabulary is sorted by frequency
    arrays = load_arrays("embeddings")
    embeddings = arrays["word_embeddings.weight"]
    topics = embeddings[[pieces.index(topic) for topic in TOPICS]].double()
    similarities = topics @ functional.normalize(embeddings[common.tolist()].double()).T
    related = np.sort(common[similarities.topk(TOPIC_WORDS).indices.numpy()])
    labels = random.integers(len(TOPICS), size=TEXTS)
    shape = TEXTS, TOKENS
    topical = related[labels[:, None], random.integers(TOPIC_WORDS, size=shape)]
    texts = np.where(random.random(shape) < TOPIC_SHARE, topical, common[random.integers(COMMON_WORDS, size=shape)])
    texts[:, 0] = pieces.index("[CLS]")
    x = embeddings[torch.from_numpy(texts)]
    x += arrays["position_embeddings.weight"][:TOKENS] + arrays["token_type_embeddings.weight"][0]
    x = functional.layer_norm(x, [WIDTH], arrays["LayerNorm.weight"], arrays["LayerNorm.bias"], NORM_EPSILON)
    return x, torch.from_numpy(labels)
