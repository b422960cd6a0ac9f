"""Choosing and naming the device that computes. Any device but the CPU counts as a GPU."""

import re

import torch

from byzflow.errors import SpecError

AUTO = "auto"
CPU = torch.device("cpu")
_NAME = re.compile(r"([a-z_]+)(?::(\d{1,2}))?")


def list_gpus() -> list[torch.device]:
    """Return the GPUs that torch can use in this process, such as cuda:0 and cuda:1, or mps:0."""
    kinds = list_gpu_kinds() if torch.accelerator.is_available() else []
    return [torch.device(kind, index) for kind in kinds for index in range(getattr(torch, kind).device_count())]


def list_gpu_kinds() -> list[str]:
    """Return the kinds of GPU that torch was built for, such as "cuda". This does not ask their driver."""
    accelerator = torch.accelerator.current_accelerator()
    return [] if accelerator is None else [accelerator.type]


def is_started(kind: str) -> bool:
    """Return whether this process uses a kind of GPU already. After the start of CUDA, no fork can use it."""
    return bool(getattr(getattr(torch, kind), "is_initialized", lambda: True)())


def list_started_gpus() -> list[torch.device]:
    """Return the GPUs whose random generators can be read without a start of their driver."""
    kinds = [kind for kind in list_gpu_kinds() if is_started(kind)]
    return [gpu for gpu in list_gpus() if gpu.type in kinds] if kinds else []


def parse_device(name: str | torch.device) -> tuple[str, int | None]:
    """Return the kind and the number in a name such as "cuda:1", on any machine. Raises SpecError for other text."""
    if (match := _NAME.fullmatch(str(name).lower())) is None:
        raise SpecError(f"a device is auto, cpu, or a GPU such as cuda, cuda:1 or mps, got {name!r:.60}")
    return match[1], None if match[2] is None else int(match[2])


def choose_device(name: str | torch.device) -> torch.device:
    """Return the device of a name: "cpu", a GPU such as "cuda", "cuda:1" or "mps", "auto", or "auto:1".

    "auto" is torch's current GPU, and "auto:1" the GPU with that number. Both are the CPU if there is no such GPU.
    Raises SpecError for any other device that this process does not have.
    """
    kind, number = parse_device(name)
    if kind == CPU.type:
        return CPU
    gpus = list_gpus()
    if candidates := [gpu for gpu in gpus if kind in (AUTO, gpu.type)]:
        index = _get_current_index(candidates[0].type) if number is None else number
        if index < len(candidates):
            return candidates[index]
    if kind == AUTO:
        return CPU
    available = ", ".join(map(str, [CPU, *gpus]))
    raise SpecError(
        f"torch {torch.__version__} finds no device {name} here, only {available}: use auto, or one of these"
    )


def _get_current_index(kind: str) -> int:
    get_index = getattr(getattr(torch, kind), "current_device", None)  # Apple's single GPU has none
    return 0 if get_index is None else int(get_index())


def read_device_model(device: torch.device) -> str:
    """Return a text that is equal for devices with the same kernels. Those of a CPU also depend on its threads."""
    if device.type == "cpu":
        return f"{torch.backends.cpu.get_cpu_capability()} with {torch.get_num_threads()} threads"
    return describe_device(device).removeprefix(str(device))


def read_device_uuid(device: torch.device) -> str:
    """Return the UUID of a GPU, which `nvidia-smi -L` lists, or "" if torch knows none."""
    get_properties = getattr(getattr(torch, device.type, None), "get_device_properties", None)
    return "" if get_properties is None else str(getattr(get_properties(device), "uuid", ""))


def describe_device(device: torch.device) -> str:
    """Return a device for a message, with the name of its hardware if torch knows it: "cuda:0 (NVIDIA A100)"."""
    get_name = getattr(getattr(torch, device.type, None), "get_device_name", None)
    return str(device) if get_name is None or device == CPU else f"{device} ({get_name(device)})"
