"""Inputs, torch settings and the comparison with the CPU, for tests of operators on a device."""

from collections.abc import Mapping
from contextlib import contextmanager, nullcontext

import torch

from tests.second_device import DEVICE, SIMULATED_DEVICE

TORCH_SETTINGS = ["plain", "no float64", "default device"]


@contextmanager
def use_default_device():
    torch.set_default_device(DEVICE)
    try:
        yield
    finally:
        torch.set_default_device(None)


def use_torch_setting(setting):
    if setting == "no float64" and DEVICE == SIMULATED_DEVICE:
        from tests.second_device.device import refuse_float64

        return refuse_float64()
    return use_default_device() if setting == "default device" else nullcontext()


def draw_normal_tensor(*shape):
    return 1 + torch.randn(*shape, generator=torch.Generator().manual_seed(0))


def to_device(value):
    if isinstance(value, Mapping):
        return {name: to_device(entry) for name, entry in value.items()}
    if isinstance(value, list):
        return [to_device(entry) for entry in value]
    return value.to(DEVICE) if isinstance(value, torch.Tensor) else value


def split_into_state_dict(row):
    return {"weight": row[:30].view(5, 6), "empty": row[:0], "bias": row[30:]}


def assert_matches_cpu(actual, expected, device=DEVICE):
    """Compare values on the device with those of the CPU."""
    if isinstance(expected, Mapping):
        assert actual.keys() == expected.keys()
        actual, expected = list(actual.values()), list(expected.values())
    if isinstance(expected, list):
        for pair in zip(actual, expected, strict=True):
            assert_matches_cpu(*pair, device)
    elif isinstance(expected, torch.Tensor):
        assert actual.device.type == torch.device(device).type
        torch.testing.assert_close(actual.cpu(), expected, rtol=2e-5, atol=2e-5, equal_nan=True)
    elif isinstance(expected, float):  # a norm in a state, whose last bit depends on the order of its sum
        torch.testing.assert_close(actual, expected, rtol=1e-12, atol=0)
    else:
        assert actual == expected
