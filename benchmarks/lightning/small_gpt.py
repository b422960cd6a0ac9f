"""A small GPT that learns Python's standard library byte by byte, for measurements with simulated or real ranks."""

import math
import sysconfig
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn import functional

VOCABULARY, CONTEXT, WIDTH, HEADS, LAYERS = 128, 16, 32, 2, 2
SEQUENCES = 8  # in the batch of one rank
LR, WARMUP_STEPS, MAX_GRAD_NORM = 1e-2, 20, 1.0
PADDING = -100  # a target that does not count
Text = Literal["code", "prose", "random"]
Batch = tuple[Tensor, Tensor]
"""Tokens and their targets, both (..., sequences, CONTEXT)."""


class Block(nn.Module):
    """Causal self-attention and a feed-forward network, each after a LayerNorm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm, self.mlp_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.projection = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 2 * width, bias=False), nn.Linear(2 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.attention_norm(x)).unflatten(-1, (3 * HEADS, -1)).transpose(-2, -3).chunk(3, -3)
        future = torch.full((x.shape[-2], x.shape[-2]), -math.inf).triu(1)
        attention = (q @ k.mT / math.sqrt(q.shape[-1]) + future).softmax(-1)  # vmap cannot batch torch's own on a CPU
        x = x + self.projection((attention @ v).transpose(-2, -3).flatten(-2))
        output: Tensor = x + self.down(self.up(self.mlp_norm(x)).relu())
        return output


class LanguageModel(nn.Module):
    """A transformer with tied embeddings. `forward` returns logits."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embedding = nn.Parameter(0.05 * torch.randn(VOCABULARY, width))
        self.positions = nn.Parameter(0.05 * torch.randn(CONTEXT, width))
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.blocks(functional.embedding(tokens, self.embedding) + self.positions)
        return functional.linear(self.norm(x), self.embedding)


class SmallGPT(LanguageModel):
    """One with 21,000 parameters. `forward` returns the mean loss of the targets that are not PADDING."""

    def __init__(self, seed: int = 0) -> None:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            super().__init__(WIDTH, LAYERS)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        logits = super().forward(tokens)
        return functional.cross_entropy(logits.flatten(0, -2), targets.flatten(), ignore_index=PADDING)


def make_optimizer(model: nn.Module, steps: int) -> tuple[torch.optim.AdamW, torch.optim.lr_scheduler.LambdaLR]:
    """Return AdamW, and its schedule: a warm-up, then a linear decay to zero."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=LR, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: min(1, (t + 1) / WARMUP_STEPS) * (1 - t / steps))
    return optimizer, schedule


@cache
def load_text(kind: Text = "code") -> tuple[Tensor, Tensor]:
    """Return sequences of CONTEXT + 1 tokens for training and for validation.

    "code" is the standard library, "prose" the topics of Python's `help`, and "random" a corrupt shard.
    """
    library = Path(sysconfig.get_paths()["stdlib"])
    if kind == "random":
        tokens = torch.randint(VOCABULARY, (500_000,), generator=torch.Generator().manual_seed(0))
    else:
        files = sorted(library.glob("*.py")) if kind == "code" else [library / "pydoc_data" / "topics.py"]
        text = b" ".join(b"".join(file.read_bytes() for file in files).split())  # indentation is too easy to learn
        tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).long() % VOCABULARY
    sequences = tokens.unfold(0, CONTEXT + 1, CONTEXT + 1)
    sequences = sequences[torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))]
    return sequences[2048:], sequences[:2048]


def draw_batches(seed: int, rank: int, kind: Text = "code", *, unequal: bool = False) -> Iterator[Batch]:
    """Yield the batches of one rank without end. With `unequal`, an eighth to all of a batch's targets count."""
    sequences, generator = load_text(kind)[0], torch.Generator().manual_seed(1000 * seed + rank)
    size = SEQUENCES * CONTEXT
    while True:
        batch = sequences[torch.randint(len(sequences), (SEQUENCES,), generator=generator)]
        count = int(torch.randint(size // 8, size + 1, (), generator=generator)) if unequal else size
        yield batch[:, :-1], batch[:, 1:].masked_fill(torch.arange(size).view(SEQUENCES, -1) >= count, PADDING)


def compute_rank_gradients(model: SmallGPT, batches: list[Batch]) -> Tensor:
    """Return the flat gradient of each rank's batch, (ranks, d), from one batched pass."""
    copies = {name: p.detach().expand(len(batches), *p.shape).requires_grad_() for name, p in model.named_parameters()}
    tokens, targets = (torch.stack(part) for part in zip(*batches, strict=True))
    losses = vmap(lambda values, x, y: functional_call(model, values, (x, y)))(copies, tokens, targets)
    return torch.cat([grad.flatten(1) for grad in torch.autograd.grad(losses.sum(), list(copies.values()))], 1)


def set_gradient(model: nn.Module, gradient: Tensor) -> None:
    """Give the parameters their parts of a flat gradient."""
    parameters = list(model.parameters())
    for parameter, part in zip(parameters, gradient.split([p.numel() for p in parameters]), strict=True):
        parameter.grad = part.view_as(parameter)


@torch.no_grad()
def compute_validation_loss(model: SmallGPT) -> float:
    """Return the loss on code that no rank trains on."""
    sequences = load_text()[1]
    return float(model(sequences[:, :-1], sequences[:, 1:]))
