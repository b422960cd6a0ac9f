"""The second device computes what the CPU computes, and refuses and counts as a GPU would."""

import copy
import io

import pytest
import torch
from torch import nn

from tests.devices.cpu_comparison import LstmClassifier
from tests.second_device import DEVICE, SIMULATED_DEVICE

if DEVICE != SIMULATED_DEVICE:
    pytest.skip("tests of the simulated device", allow_module_level=True)

from tests.second_device.device import count_work, refuse_float64

REFUSED_CALLS = {
    "two devices": lambda x: x + torch.ones(3),
    "numpy": lambda x: x.numpy(),
    "generator of the CPU": lambda x: x.normal_(generator=torch.Generator()),
}
SYNCHRONIZING_CALLS = {
    "item": lambda x: x.sum().item(),
    "to the host": lambda x: x.cpu(),
    "to the device": lambda x: torch.ones(3).to(x.device),
    "mask": lambda x: x[x > 0],
    "list of indices": lambda x: x[torch.tensor([0])],
    "synchronize": lambda x: torch.accelerator.synchronize(),
}


@pytest.mark.parametrize("call", REFUSED_CALLS.values(), ids=REFUSED_CALLS)
def test_refuses_a_call_that_cuda_refuses(call):
    with pytest.raises((RuntimeError, TypeError), match=SIMULATED_DEVICE):
        call(torch.ones(3, device=DEVICE))


def test_refuses_float64_within_the_block():
    x = torch.ones(3, device=DEVICE)
    with refuse_float64(), pytest.raises(TypeError, match="float64"):
        x.double()
    assert x.double().dtype == torch.float64


@pytest.mark.parametrize("call", SYNCHRONIZING_CALLS.values(), ids=SYNCHRONIZING_CALLS)
def test_counts_a_wait(call):
    x = torch.ones(3, device=DEVICE)
    with count_work() as work:
        call(x)
    assert work.waits.total() == 1


def test_counts_operations_and_bytes_but_no_views():
    x = torch.ones(4, 10, device=DEVICE)
    with count_work() as work:
        x[0] + x[1]
    assert (work.waits.total(), work.operations.total(), work.bytes) == (0, 1, 3 * 40)


def test_a_non_blocking_copy_arrives_after_a_wait():
    copied = torch.ones(3, device=DEVICE).to("cpu", non_blocking=True)
    assert copied.isnan().all()
    torch.accelerator.synchronize()
    assert copied.tolist() == [1, 1, 1]


def test_a_network_trains_and_is_stored_as_on_the_cpu():
    torch.manual_seed(0)
    cpu_model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten(), nn.Linear(8, 2))
    model, x = copy.deepcopy(cpu_model).to(DEVICE), torch.randn(5, 1, 4, 4)
    for network, inputs in ((cpu_model, x), (model, x.to(DEVICE))):
        network(inputs).square().mean().backward()
        torch.optim.SGD(network.parameters(), lr=0.1).step()
    torch.testing.assert_close(model.state_dict(), cpu_model.state_dict(), check_device=False)
    torch.save(copy.deepcopy(model).state_dict(), file := io.BytesIO())
    file.seek(0)
    torch.testing.assert_close(torch.load(file), model.state_dict())


def test_an_lstm_gets_new_memory():
    model, x = LstmClassifier().to(DEVICE), torch.ones(2, 2, device=DEVICE)
    old = model.lstm.weight_hh_l0.detach()
    model(x).sum().backward()
    assert model.lstm.weight_hh_l0.data_ptr() != old.data_ptr()


@pytest.mark.parametrize(
    "use", [lambda: torch.ones(1, device=DEVICE), lambda: getattr(torch, SIMULATED_DEVICE).get_rng_state()]
)
def test_a_seed_waits_until_the_first_use_starts_the_device(use):
    with getattr(torch, SIMULATED_DEVICE).before_start() as gpu:
        torch.manual_seed(5)
        assert (gpu.is_initialized(), gpu.last_seed) == (False, None)
        use()
        assert (gpu.is_initialized(), gpu.last_seed) == (True, 5)
