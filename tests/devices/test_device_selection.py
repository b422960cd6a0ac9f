"""Names of devices, on a machine with a GPU."""

import pytest
import torch

from byzflow.common.devices import CPU, choose_device, describe_device, list_gpus
from byzflow.errors import SpecError
from tests.second_device import DEVICE

GPU = torch.device(DEVICE, 0)


@pytest.mark.parametrize("name", ["auto", "auto:0", "AUTO", DEVICE, f"{DEVICE}:0", torch.device(DEVICE)])
def test_the_names_of_the_gpu(name):
    assert choose_device(name) == GPU == list_gpus()[0]
    assert describe_device(GPU).startswith(f"{DEVICE}:0")


def test_auto_falls_back_to_the_cpu_and_other_names_do_not():
    assert choose_device("auto:99") == choose_device("cpu") == CPU
    for name in (f"{DEVICE}:99", "gpu", "meta"):
        with pytest.raises(SpecError, match=rf"{name} .* cpu, {DEVICE}:0"):
            choose_device(name)
