"""`python -m benchmarks.speed.validated_round`: a Flower server's seconds a round with validation, for real models.

It times `aggregate_train` with a `ValidationLoss` of a pretrained ResNet-18 or MiniLM, on random inputs. It needs
transformers, and the models from Hugging Face. The test of the loss, which ends in the first rounds, is left out.
"""

import argparse
import json
import sys
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from safetensors.torch import load_file

from byzflow import ValidationLoss
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.benchmark.tables import format_table
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.cli.runs import silence_flower_log
from byzflow_flower.robust.strategy import get_run

MODELS = {"ResNet-18": "timm/resnet18.a1_in1k", "MiniLM": "sentence-transformers/all-MiniLM-L6-v2"}
VARIANTS: dict[str, dict[str, int]] = {
    "one thread": {},
    "max_validated=4": {"max_validated": 4},
    "two workers": {"workers": 2},
    "two threads": {"threads": 2},
}
IMAGE_SIZE = 64
TOKENS = 32


def load_resnet() -> torch.nn.Module:
    """Return timm's weights in the network of transformers, whose arrays have the same order."""
    import transformers
    from huggingface_hub import hf_hub_download

    sizes = {"depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512], "layer_type": "basic", "num_labels": 1000}
    model = transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes))
    weights = load_file(hf_hub_download(MODELS["ResNet-18"], "model.safetensors"))
    layers = ["conv1", "bn1"]
    for stage in range(1, 5):
        for block in range(2):
            shortcut = ["downsample.0", "downsample.1"] if stage > 1 and block == 0 else []
            layers += [f"layer{stage}.{block}.{name}" for name in (*shortcut, "conv1", "bn1", "conv2", "bn2")]
    kinds = "weight", "bias", "running_mean", "running_var", "num_batches_tracked"
    names = [f"{layer}.{kind}" for layer in (*layers, "fc") for kind in kinds if f"{layer}.{kind}" in weights]
    model.load_state_dict({own: weights[name] for own, name in zip(model.state_dict(), names, strict=True)})
    return model


def load_task(name: str, samples: int) -> tuple[torch.nn.Module, dict[str, torch.Tensor]]:
    import transformers

    torch.manual_seed(0)
    labels = {"labels": torch.randint(2, (samples,))}
    if name == "ResNet-18":
        return load_resnet(), {"pixel_values": torch.randn(samples, 3, IMAGE_SIZE, IMAGE_SIZE)} | labels
    model = transformers.AutoModelForSequenceClassification.from_pretrained(MODELS[name], num_labels=2)
    return model, {"input_ids": torch.randint(1000, 20_000, (samples, TOKENS))} | labels


def make_replies(model: torch.nn.Module, data: dict[str, torch.Tensor], clients: int) -> list[ArrayRecord]:
    """Return models that have taken a small step down the gradient, each with its own noise."""
    model.eval()(**data).loss.backward()
    gradients = {name: part.grad for name, part in model.named_parameters() if part.grad is not None}
    rate = 0.02 / sum(float(gradient.square().sum()) for gradient in gradients.values())
    noise = {name: torch.randn(gradient.numel() + clients) for name, gradient in gradients.items()}
    replies = []
    for client in range(clients):
        weights = model.state_dict()
        for name, gradient in gradients.items():
            factors = 1 + noise[name][client : client + gradient.numel()].view_as(gradient)
            weights[name] = weights[name] - rate * factors * gradient
        replies.append(ArrayRecord(weights))
    return replies


def time_round(
    loss: ValidationLoss, model: ArrayRecord, replies: list[ArrayRecord], rounds: int, options: dict[str, Any]
) -> float:
    """Return the least seconds of a round. Each has the same model and replies."""
    torch.set_num_threads(options.pop("threads", 1))
    if "workers" in options:
        options["pool"] = ActorPool(ActorPoolConfig("process:", count=options.pop("workers")))
    strategy = Robust(FedAvg(), server_loss=loss, **options)
    vars(get_run(strategy).receiver.view().loss_check)["_balance"] = sys.maxsize  # as after the first rounds
    grid = LocalGrid(dict.fromkeys(range(len(replies)), ClientApp()))
    seconds = []
    for number in range(1, rounds + 1):
        messages = []
        for request in strategy.configure_train(number, model, ConfigRecord(), grid):
            content = {"arrays": replies[request.metadata.dst_node_id], "metrics": MetricRecord({"num-examples": 1})}
            messages.append(Message(RecordDict(content), reply_to=request))
        start = time.perf_counter()
        strategy.aggregate_train(number, messages)
        seconds.append(time.perf_counter() - start)
    return float(np.min(seconds))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.validated_round", description=__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--clients", type=int, nargs="+", default=[10, 100], metavar="N")
    parser.add_argument("--samples", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=1, help="rounds to time, of which the fastest counts")
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args(arguments)
    rows = []
    for name in options.models:
        model, data = load_task(name, options.samples)
        loss = ValidationLoss(model, data, max_samples=options.samples)
        replies = make_replies(model, data, max(options.clients))
        for clients in options.clients:
            row: dict[str, Any] = {"model": name, "clients": clients}
            for variant, settings in VARIANTS.items():
                with silence_flower_log():
                    inputs = loss, ArrayRecord(model.state_dict()), replies[:clients], options.rounds
                    row[variant] = round(time_round(*inputs, dict(settings)), 1)
            print(row, file=sys.stderr)
            rows.append(row)
    cells = [list(map(str, row.values())) for row in rows]
    print(json.dumps(rows) if options.json else format_table(list(rows[0]), cells))


if __name__ == "__main__":
    main()
