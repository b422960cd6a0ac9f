"""Models as functions of their arrays, so that all clients of a round train at once.

Arrays have the shapes of PyTorch's layers. In a forward pass, arrays and inputs have one more axis in front, for the
clients.
"""

import math
from itertools import pairwise

import torch
from torch import Generator, Tensor
from torch.nn import functional

from byzflow.benchmark.drawn import bert
from byzflow.benchmark.drawn.data import ITEMS, USERS
from byzflow.benchmark.drawn.tasks import OWN_HEAD, Task

Arrays = dict[str, Tensor]
HEAD, SECOND_HEAD = "head", "head2"
CHANNELS, KERNEL, STRIDE = 8, 4, 2
EMBEDDING_WIDTH, LORA_RANK = 32, 8


def draw_arrays(task: Task, features: int, generator: Generator) -> Arrays:
    """Return the trained arrays of the first model."""
    arrays = {}
    if task.model == "embedding":
        counts = {"users": USERS, "items": ITEMS}
        return {name: 0.1 * torch.randn(count, EMBEDDING_WIDTH, generator=generator) for name, count in counts.items()}
    if task.model == "CNN":
        arrays = _draw_layer("convolution", (CHANNELS, 1, KERNEL, KERNEL), generator)
        features = CHANNELS * ((math.isqrt(features) - KERNEL) // STRIDE + 1) ** 2
    elif task.model == "BERT":
        arrays = dict(bert.load_arrays("encoder.layer"))
    elif task.model == "LoRA":
        for layer in range(bert.LAYERS):
            for name in f"{layer}.attention.self.query", f"{layer}.attention.self.value":
                arrays[f"{name}.down"] = torch.randn(LORA_RANK, features, generator=generator) / features**0.5
                arrays[f"{name}.up"] = torch.zeros(features, LORA_RANK)
    if task.difference == OWN_HEAD:
        features -= 1
    widths = [features, *task.hidden]
    for layer, (inputs, outputs) in enumerate(pairwise(widths)):
        arrays |= _draw_layer(f"hidden{layer}", (outputs, inputs), generator)
    arrays |= _draw_layer(HEAD, (task.classes or 1, widths[-1]), generator)
    if task.difference == OWN_HEAD:
        arrays |= _draw_layer(SECOND_HEAD, (task.classes, widths[-1]), generator)
    return arrays


def _draw_layer(name: str, shape: tuple[int, ...], generator: Generator) -> Arrays:
    bound = math.prod(shape[1:]) ** -0.5
    shapes = {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    return {key: torch.empty(size).uniform_(-bound, bound, generator=generator) for key, size in shapes.items()}


def compute_outputs(task: Task, arrays: Arrays, x: Tensor) -> Tensor:
    """Return the outputs, (clients, outputs, samples), for inputs (clients, samples, ...)."""
    if task.model == "embedding":
        rows = x.long()[..., None].expand(-1, -1, -1, EMBEDDING_WIDTH)
        return (arrays["users"].gather(1, rows[:, :, 0]) * arrays["items"].gather(1, rows[:, :, 1])).sum(2)[:, None]
    if task.model == "CNN":
        x = _convolve(arrays, x)
    elif task.model in ("BERT", "LoRA"):
        x = _encode_texts(arrays, x).mT
    else:
        x = x.mT
    if task.difference != OWN_HEAD:
        return _apply_layer(arrays, HEAD, _apply_hidden_layers(task, arrays, x))
    uses_second_head = x[:, -1:] > 0
    x = _apply_hidden_layers(task, arrays, x[:, :-1])
    return torch.where(uses_second_head, _apply_layer(arrays, SECOND_HEAD, x), _apply_layer(arrays, HEAD, x))


def _apply_hidden_layers(task: Task, arrays: Arrays, x: Tensor) -> Tensor:
    for layer in range(len(task.hidden)):
        x = _apply_layer(arrays, f"hidden{layer}", x).relu_()
    return x


def compute_losses(task: Task, arrays: Arrays, x: Tensor, y: Tensor) -> Tensor:
    """Return each client's cross-entropy or mean squared error, (clients,)."""
    outputs = compute_outputs(task, arrays, x)
    if task.classes:
        return functional.cross_entropy(outputs, y, reduction="none").mean(1)
    return (outputs[:, 0] - y).square().mean(1)


def _apply_layer(arrays: Arrays, name: str, x: Tensor) -> Tensor:
    """Map (clients, inputs, samples) to (clients, outputs, samples). In this order, no gradient is transposed."""
    return torch.baddbmm(arrays[f"{name}.bias"].unsqueeze(2), arrays[f"{name}.weight"].flatten(2), x)


def _convolve(arrays: Arrays, x: Tensor) -> Tensor:
    clients, samples, pixels = x.shape
    images = x.mT.reshape(clients, math.isqrt(pixels), -1, samples)
    patches = images.unfold(1, KERNEL, STRIDE).unfold(2, KERNEL, STRIDE).permute(0, 4, 5, 1, 2, 3)
    maps = _apply_layer(arrays, "convolution", patches.reshape(clients, KERNEL**2, -1))
    return maps.relu_().view(clients, -1, samples)


def _encode_texts(arrays: Arrays, x: Tensor) -> Tensor:
    """Return the mean of BERT's last states, (clients, samples, WIDTH). Its arrays outside `arrays` are frozen."""
    shape = x.shape
    frozen = bert.load_arrays("encoder.layer")

    def project(name: str, x: Tensor) -> Tensor:
        if f"{name}.weight" in arrays:
            return torch.baddbmm(arrays[f"{name}.bias"][:, None], x, arrays[f"{name}.weight"].mT)
        result = functional.linear(x, frozen[f"{name}.weight"], frozen[f"{name}.bias"])
        if f"{name}.up" in arrays:
            return result + x @ arrays[f"{name}.down"].mT @ arrays[f"{name}.up"].mT
        return result

    def add_and_normalize(name: str, x: Tensor, residual: Tensor) -> Tensor:
        x = functional.layer_norm(project(f"{name}.dense", x) + residual, [bert.WIDTH], eps=bert.NORM_EPSILON)
        weight, bias = (arrays.get(key, frozen[key]) for key in (f"{name}.LayerNorm.weight", f"{name}.LayerNorm.bias"))
        return torch.addcmul(bias.unsqueeze(-2), x, weight.unsqueeze(-2))

    def split_heads(x: Tensor) -> Tensor:
        return x.view(-1, bert.TOKENS, bert.HEADS, bert.WIDTH // bert.HEADS).transpose(1, 2)

    x = x.flatten(1, 2)
    for layer in range(bert.LAYERS):
        names = [f"{layer}.attention.self.{part}" for part in ("query", "key", "value")]
        query, key, value = (split_heads(project(name, x)) for name in names)
        attended = functional.scaled_dot_product_attention(query, key, value).transpose(1, 2).reshape(x.shape)
        x = add_and_normalize(f"{layer}.attention.output", attended, x)
        x = add_and_normalize(f"{layer}.output", functional.gelu(project(f"{layer}.intermediate.dense", x)), x)
    return x.view(shape).mean(2)
