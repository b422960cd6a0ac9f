"""The second device for Lightning: `Trainer(accelerator=SecondAccelerator(), strategy=...)`.

Lightning chooses the CPU for an accelerator that it does not know. So name the strategy:
`SingleDeviceStrategy(SECOND)` or `DDPStrategy(process_group_backend="strict")`.
"""

import torch
from lightning.pytorch.accelerators import Accelerator

from tests.second_device import SIMULATED_DEVICE
from tests.second_device.device import SECOND
from tests.second_device.streams import DeviceModule

# Lightning builds DDP within a stream of CUDA, whichever device it has.
torch.cuda.Stream, torch.cuda.stream = DeviceModule.Stream, DeviceModule.stream


class SecondAccelerator(Accelerator):
    """Gives each rank the one second device of its process."""

    def setup_device(self, device):
        assert device == SECOND

    def teardown(self):
        pass

    @staticmethod
    def parse_devices(devices):
        return devices

    @staticmethod
    def get_parallel_devices(devices):
        return [SECOND] * devices

    @staticmethod
    def auto_device_count():
        return 1

    @staticmethod
    def is_available():
        return True

    @staticmethod
    def name():
        return SIMULATED_DEVICE
