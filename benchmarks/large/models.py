"""The networks of the large tasks. Each returns scores, (samples, classes)."""

from __future__ import annotations

from copy import deepcopy
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.large import data

LORA_RANK = 48


def make_mlp() -> nn.Module:
    head = nn.Linear(600, 64), nn.LayerNorm(64), nn.Linear(64, 10)
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 600), nn.GELU(), *head)


def make_deep_mlp() -> nn.Module:
    hidden = nn.Linear(784, 320), nn.ReLU(), nn.Linear(320, 160), nn.ReLU(), nn.Linear(160, 80), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(80, 10))


def make_batch_norm_cnn() -> nn.Module:
    first = nn.Conv2d(1, 8, 4, 4), nn.BatchNorm2d(8), nn.ReLU()
    second = nn.Conv2d(8, 32, 3), nn.BatchNorm2d(32), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(800, 400), nn.ReLU(), nn.Linear(400, 10))


def make_cnn() -> nn.Module:
    convolutions = nn.Conv2d(1, 16, 7, 4), nn.GELU(), nn.Conv2d(16, 48, 3), nn.GELU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(768, 384), nn.GELU(), nn.Linear(384, 10))


class LanguageModel(nn.Module):
    """One block of a transformer that predicts the next word. A client changes only the embeddings of its words."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(data.NUM_WORDS, 64)
        nn.init.normal_(self.words.weight, std=0.05)
        self.places = nn.Parameter(torch.zeros(data.TEXT_TOKENS, 64))
        self.block = nn.TransformerEncoderLayer(64, 4, 256, 0.0, batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(64), nn.Linear(64, data.NUM_PREDICTED_WORDS))

    def forward(self, x: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(data.TEXT_TOKENS)
        scores: Tensor = self.head(self.block(self.words(x) + self.places, mask, is_causal=True))
        return scores.flatten(0, 1)


@cache
def _load_pretrained(name: str) -> Any:
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return data.import_transformers().AutoModel.from_pretrained(name, add_pooling_layer=False, **no_dropout)


class SmallBert(nn.Module):
    """A pretrained BERT with a new head; all weights are trained. It keeps the embeddings of the data's words."""

    def __init__(self) -> None:
        super().__init__()
        x, _, test_x, _ = data.load_docstring_tokens()
        self.tokens = torch.cat([x, test_x]).unique()
        self.bert = deepcopy(_load_pretrained(data.SMALL_BERT))
        words = self.bert.embeddings.word_embeddings.weight.detach()[self.tokens]
        self.bert.embeddings.word_embeddings = nn.Embedding.from_pretrained(words, freeze=False)
        self.head = nn.Linear(words.shape[1], len(data.LIBRARIES))

    def forward(self, x: Tensor) -> Tensor:
        states = self.bert(torch.searchsorted(self.tokens, x)).last_hidden_state
        scores: Tensor = self.head(states.mean(1))
        return scores


class LowRankLinear(nn.Module):
    """A frozen linear layer plus a trained product of two narrow matrices (LoRA; Hu et al., ICLR 2022)."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, LORA_RANK, bias=False)
        self.up = nn.Linear(LORA_RANK, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.base(x) + self.up(self.down(x))
        return result


class LowRankMiniLM(nn.Module):
    """The last layer of a pretrained MiniLM with LoRA on each matrix, and a new head."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = deepcopy(_load_pretrained(data.MINI_LM).encoder.layer[-1]).requires_grad_(False)
        for name, module in list(self.layer.named_modules()):
            if isinstance(module, nn.Linear):
                self.layer.set_submodule(name, LowRankLinear(module))
        self.head = nn.Linear(384, len(data.STANDARD_LIBRARIES))

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.layer(x).mean(1))
        return scores
