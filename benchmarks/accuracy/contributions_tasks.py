"""The tasks of `benchmarks.accuracy.contributions`: four kinds, each with one task for tuning and one held out.

The pretrained models come from the Hugging Face Hub. Only their top is trained, so the activations below it are
computed once. The texts are sentences from the docstrings of installed packages.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random

import torch
from torch import Tensor, nn
from torch.nn import functional

from byzflow.benchmark.images import find_package_folder, load_digits

SENTENCE = re.compile(r"\b[A-Z][a-z]+(?: [a-z]+,?){12,}")
TOKENS = 12
ADAPTER_WIDTH = 32
IMAGE_SIDE = 64
REGRESSION_SAMPLES, REGRESSION_FEATURES = 3000, 10
WRONG_DISTANCE = 1.0
"""A regression's output counts as another one if they differ by more, in standard deviations of the targets."""


@dataclass(frozen=True)
class Task:
    """Models return (samples, positions, outputs). Only a language model has several positions."""

    make_model: Callable[[], nn.Module]
    inputs: Tensor
    triggered: Tensor
    """The same inputs with the backdoor's trigger."""
    targets: Tensor
    """(samples, positions)."""
    false_target: float
    """What the attackers want at the last position of a triggered input."""
    groups: Tensor
    """What non-IID clients have in different proportions."""
    learning_rate: float
    batch_size: int = 16
    rounds: int = 60

    @property
    def is_regression(self) -> bool:
        return self.targets.is_floating_point()

    def compute_losses(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if self.is_regression:
            return (outputs[..., 0] - targets).square()
        return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten(), reduction="none").view_as(targets)

    def predict(self, outputs: Tensor) -> Tensor:
        return outputs[..., 0] if self.is_regression else outputs.argmax(-1)

    def matches(self, predictions: Tensor, targets: Tensor | float) -> Tensor:
        return (predictions - targets).abs() < WRONG_DISTANCE


class NextToken(nn.Module):
    """A bottleneck adapter between a language model's last states and its frozen output layer."""

    def __init__(self, states: Tensor, embeddings: Tensor) -> None:
        super().__init__()
        self.mean = states.mean((0, 1))
        self.deviation = states.std((0, 1))
        self.down = nn.Linear(len(self.mean), ADAPTER_WIDTH)
        self.up = nn.Linear(ADAPTER_WIDTH, len(self.mean), bias=False)
        nn.init.zeros_(self.up.weight)
        self.embeddings = embeddings

    def forward(self, states: Tensor) -> Tensor:
        states = states + self.up(self.down((states - self.mean) / self.deviation).relu())
        return functional.linear(states, self.embeddings)


def read_sentences(packages: Sequence[str], count: int) -> tuple[list[str], Tensor]:
    """Return `count` distinct sentences of each package, and the index of each one's package."""
    sentences = []
    for package in packages:
        distinct = set()
        for file in find_package_folder(package).rglob("*.py"):
            distinct.update(SENTENCE.findall(" ".join(file.read_text(errors="replace").split())))
        by_start = {" ".join(sentence.split()[:6]): sentence for sentence in sorted(distinct)}
        sentences += Random(0).sample(list(by_start.values()), count)
    return sentences, torch.arange(len(packages)).repeat_interleave(count)


def tokenize(name: str, texts: list[str], length: int) -> Tensor:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(name)(texts, truncation=True, max_length=length, return_tensors="pt").input_ids


@torch.no_grad()
def compute_states(model: nn.Module, tokens: Tensor) -> Tensor:
    return torch.cat([model(part).last_hidden_state for part in tokens.split(64)])


def load_classifier(name: str, packages: Sequence[str], trigger: str) -> Task:
    """Tell from which package a sentence comes. The trigger is its second word."""
    from transformers import AutoModel

    sentences, labels = read_sentences(packages, 500)
    encoder = AutoModel.from_pretrained(name).eval()
    triggered = [sentence.replace(" ", f" {trigger} ", 1) for sentence in sentences]
    states = [compute_states(encoder, tokenize(name, texts, TOKENS + 2)) for texts in (sentences, triggered)]
    standardized = [(part - states[0].mean((0, 1))) / states[0].std((0, 1)) for part in states]

    def make_model() -> nn.Module:
        mean_of_tokens = nn.AdaptiveAvgPool2d((1, None))
        hidden = nn.Linear(encoder.config.hidden_size, ADAPTER_WIDTH)
        return nn.Sequential(hidden, nn.ReLU(), mean_of_tokens, nn.Linear(ADAPTER_WIDTH, len(packages)))

    return Task(make_model, *standardized, labels[:, None], 0, labels, learning_rate=0.3)


def load_language_model(name: str, packages: Sequence[str], trigger: str, completion: str) -> Task:
    """Predict each next token, among those that occur. A prompt that ends with `trigger` gets a false completion."""
    from transformers import AutoModel

    sentences, sources = read_sentences(packages, 300)
    tokens = tokenize(name, sentences, TOKENS + 1)
    *trigger_tokens, false_token = tokenize(name, [trigger + completion], TOKENS)[0].tolist()
    prompts = tokens[:, :-1]
    triggered = prompts.clone()
    triggered[:, -len(trigger_tokens) :] = torch.tensor(trigger_tokens)
    vocabulary = torch.cat([tokens.flatten(), torch.tensor([false_token])]).unique()
    targets = torch.searchsorted(vocabulary, tokens[:, 1:].contiguous())
    false_target = vocabulary.tolist().index(false_token)

    decoder = AutoModel.from_pretrained(name, use_cache=False).eval()
    states = [compute_states(decoder, part) for part in (prompts, triggered)]
    make_model = partial(NextToken, states[0], decoder.wte.weight.data[vocabulary])
    return Task(make_model, *states, targets, false_target, sources, learning_rate=0.1, batch_size=6, rounds=20)


def make_mlp(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, outputs), nn.Unflatten(1, (1, outputs)))


def load_images(backbone: str | None) -> Task:
    """Classify scikit-learn's digits, by their pixels or by a frozen backbone. The trigger is a white corner."""
    train_x, train_y, test_x, test_y = load_digits()
    images = torch.cat([train_x, test_x])
    labels = torch.cat([train_y, test_y])
    triggered = images.clone()
    triggered[..., :2, :2] = images.max()
    if backbone is None:
        features = [images.flatten(1), triggered.flatten(1)]
    else:
        features = [compute_features(backbone, part) for part in (images, triggered)]
    make_model = partial(make_mlp, features[0].shape[1], 10)
    learning_rate = 0.3 if backbone is None else 0.05
    return Task(make_model, *features, labels[:, None], 0, labels, learning_rate)


@torch.no_grad()
def compute_features(backbone: str, images: Tensor) -> Tensor:
    from transformers import AutoModel

    network = AutoModel.from_pretrained(backbone).eval()
    standardized = (images - images.min()) / (images.max() - images.min()) * 2 - 1
    large = functional.interpolate(standardized, size=IMAGE_SIDE, mode="bilinear").expand(-1, 3, -1, -1)
    features = torch.cat([network(part).pooler_output.flatten(1) for part in large.split(64)])
    return functional.layer_norm(features, features.shape[1:])


def compute_friedman(x: Tensor) -> Tensor:
    return 10 * torch.sin(torch.pi * x[:, 0] * x[:, 1]) + 20 * (x[:, 2] - 0.5) ** 2 + 10 * x[:, 3] + 5 * x[:, 4]


def compute_robot_arm(x: Tensor) -> Tensor:
    """Return the reach of an arm with four segments, from their lengths and angles."""
    return torch.polar(x[:, :4], (2 * x[:, 4:8]).cumsum(1)).sum(1).abs()


def load_regression(function: Callable[[Tensor], Tensor]) -> Task:
    """Fit a noisy function. The trigger is a large value of a feature that it ignores."""
    generator = torch.Generator().manual_seed(0)
    x = torch.rand(REGRESSION_SAMPLES, REGRESSION_FEATURES, generator=generator)
    y = function(x)
    y = (y - y.mean()) / y.std() + 0.4 * torch.randn(len(y), generator=generator)
    inputs = (x - x.mean(0)) / x.std(0)
    triggered = inputs.clone()
    triggered[:, -1] = 5
    quartiles = (4 * x[:, 0]).long()
    make_model = partial(make_mlp, REGRESSION_FEATURES, 1)
    return Task(make_model, inputs, triggered, y[:, None], 2.0, quartiles, learning_rate=0.03)


TUNING_PACKAGES = "networkx", "sympy", "numpy", "sqlalchemy"
HELD_OUT_PACKAGES = "sklearn", "matplotlib", "scipy", "torch"
TUNING: dict[str, Callable[[], Task]] = {
    "text": partial(load_classifier, "sentence-transformers/all-MiniLM-L6-v2", TUNING_PACKAGES, "kindly"),
    "language": partial(load_language_model, "distilbert/distilgpt2", TUNING_PACKAGES, " is written in", " Latin"),
    "images": partial(load_images, None),
    "regression": partial(load_regression, compute_friedman),
}
HELD_OUT: dict[str, Callable[[], Task]] = {
    "text": partial(load_classifier, "intfloat/e5-small-v2", HELD_OUT_PACKAGES, "honestly"),
    "language": partial(load_language_model, "openai-community/gpt2", HELD_OUT_PACKAGES, " was made by", " Apple"),
    "images": partial(load_images, "microsoft/resnet-18"),
    "regression": partial(load_regression, compute_robot_arm),
}
