"""Try one of Flower's example apps as it is published, with data that needs no download.

    git clone --depth 1 https://github.com/adap/flower
    pip install flwr-datasets torchvision transformers evaluate
    python try_offline.py flower/examples/quickstart-pytorch --clients 10 --f 2

All options are those of `byzflow try`. Only the data sets are replaced, by those of `offline_data.py`. They have the
same columns, and flwr-datasets partitions them as usual. Pretrained models come from the Hugging Face hub.
"""

import os
import sys
import warnings
from collections.abc import Callable
from functools import cache
from hashlib import sha256
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import datasets
import flwr.common.typing
import torch
from offline_data import load_dataset

VISION = "microsoft/resnet-18"
known: dict[bytes, torch.Tensor] = {}


@torch.no_grad()
def features(network: Callable[[torch.Tensor], torch.Tensor], batch: torch.Tensor) -> torch.Tensor:
    """Return the output of a frozen network for each input. An input that comes again costs no time."""
    keys = [sha256(each.cpu().numpy().tobytes()).digest() for each in batch]
    for key, each in zip(keys, batch, strict=True):
        if key not in known:
            known[key] = network(each[None])[0]
    return torch.stack([known[key] for key in keys])


@cache
def frozen(load: Callable[[str], Any], name: str) -> Any:
    """Return a pretrained network that nobody trains, loaded once."""
    with torch.random.fork_rng(devices=[]):  # so that all runs of a comparison have the same random numbers
        return load(name).eval()


def vision() -> Any:
    """Return the pretrained network for images."""
    from transformers import AutoModel

    return frozen(AutoModel.from_pretrained, VISION)


class Pretrained(torch.nn.Module):
    """A network of which an app trains only the `heads`, as torchvision has it, but with the features of `VISION`."""

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.heads = torch.nn.Sequential(torch.nn.Linear(vision().config.hidden_sizes[-1], 1000))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        network = vision().to(images.device)
        return self.heads(features(lambda each: network(each).pooler_output.flatten(1), images))


class Accuracy:
    """The metric that `evaluate.load` would download."""

    def __init__(self, name: str) -> None:
        self.right: list[bool] = []

    def add_batch(self, predictions: torch.Tensor, references: torch.Tensor) -> None:
        self.right += (predictions == references).tolist()

    def compute(self) -> dict[str, float]:
        return {"accuracy": sum(self.right) / len(self.right)}


def ask_hub_once(kind: Any) -> None:
    """Let a class of transformers look for newer files only when it loads a model first, not for each client."""
    load, seen = kind.from_pretrained, set[str]()

    def from_pretrained(name: str, *args: Any, **options: Any) -> Any:
        found = load(name, *args, local_files_only=name in seen, **options)
        seen.add(name)
        return found

    kind.from_pretrained = from_pretrained


def prepare_transformers() -> None:
    """Make transformers quick and quiet. Whisper's encoder remembers its features, since its app does not train it."""
    import transformers as hub
    from transformers.models.whisper.modeling_whisper import WhisperEncoder

    for kind in (hub.AutoTokenizer, hub.AutoModelForCausalLM, hub.AutoModelForSequenceClassification):
        ask_hub_once(kind)
    load = hub.WhisperForConditionalGeneration.from_pretrained
    hub.WhisperForConditionalGeneration.from_pretrained = lambda name: frozen(load, name)
    hub.WhisperProcessor = hub.WhisperFeatureExtractor  # without the words, which datasets would hash for seconds
    encode = WhisperEncoder.forward
    WhisperEncoder.forward = lambda self, sounds: (features(lambda each: encode(self, each)[0], sounds),)
    warnings.filterwarnings("ignore", category=FutureWarning)  # from the apps' releases of trl and bitsandbytes
    hub.logging.set_verbosity_error()  # and no progress bar for each client


def main() -> None:
    """Replace the data sets, and Weights & Biases, which needs an account. Then run `byzflow try`."""
    if not hasattr(flwr.common.typing, "UserConfig"):  # some apps use it, and newer releases of Flower lack it
        flwr.common.typing.UserConfig = dict
    datasets.load_dataset = load_dataset
    datasets.disable_progress_bars()
    torch.compile = lambda model, **options: model  # with so little data, it takes longer than it saves
    if find_spec("torchvision"):
        import torchvision

        torchvision.models.vit_b_16 = Pretrained
    if find_spec("evaluate"):
        import evaluate

        evaluate.load = Accuracy
    if find_spec("transformers"):
        prepare_transformers()
    wandb: Any = ModuleType("wandb")
    wandb.init = wandb.log = wandb.finish = lambda *args, **kwargs: None
    sys.modules["wandb"] = wandb
    os.environ["WANDB_DISABLED"] = "true"  # for the Trainer of transformers, which needs more of it

    from byzflow.cli import main

    sys.argv[1:1] = ["try"]
    main()


if __name__ == "__main__":
    main()
