"""The device of a configuration, for nodes in this process and on workers."""

from typing import Any

import torch

from byzflow.common.devices import AUTO, CPU, choose_device, describe_device, list_gpus, parse_device
from byzflow.config.config import Config
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import SpecError

KEY = "training.device"


def get_device_kind(config: Config) -> str:
    """Return "cpu", "auto", or a kind of GPU such as "cuda". Raises SpecError for a name that is no device."""
    with prefix_errors(KEY):
        return parse_device(config.training.device or CPU)[0]


def choose_configured_device(config: Config) -> torch.device:
    """Return the device of a configuration in this process. Raises SpecError if it is not there."""
    with prefix_errors(KEY):
        return choose_device(config.training.device or CPU)


def describe_choice(config: Config) -> str:
    """Return the line that tells where this process trains; empty if the configuration names no device.

    Raises SpecError if the device is not there.
    """
    if config.training.device is None:
        return ""
    device = choose_configured_device(config)
    reason = ", because torch finds no such GPU" if device == CPU and get_device_kind(config) == AUTO else ""
    return f"training on {describe_device(device)}{reason} ({KEY} = {config.training.device})"


def use_reserved_gpu(config: Config, reservation: str) -> Config:
    """Return the configuration for workers that hold a GPU: they train on it. Raises SpecError if it names the CPU."""
    if config.training.device is None or get_device_kind(config) == AUTO:
        return config.on_device(AUTO)  # without a number, because Ray numbers the reserved GPUs anew
    if get_device_kind(config) == CPU.type:
        raise SpecError(f"{KEY}: cpu leaves the GPU of {reservation} idle: remove one of the two")
    return config


def place_on_backend(config: Config) -> tuple[Config, dict[str, Any]]:
    """Return the configuration for the workers of `nodes.backend`, and their options.

    Ray shows a worker only the GPUs that it reserves, so the workers share one. With "auto" they do so if this machine
    has a GPU. Raises SpecError if workers on this machine would not find their device.
    """
    backend = config.nodes.backend
    if backend.startswith("cuda:"):
        config = use_reserved_gpu(config, f"nodes.backend {backend}")
    if not backend.startswith("ray:"):
        choose_configured_device(config)
        return config, {}
    if (kind := get_device_kind(config)) == CPU.type or (kind == AUTO and not list_gpus()):
        return config, {}
    return use_reserved_gpu(config, backend), {"num_gpus": 1 / (config.nodes.workers or config.nodes.count)}
