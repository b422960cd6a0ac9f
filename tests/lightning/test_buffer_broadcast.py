"""DDP must not send the buffers of rank 0, under any name of its switch."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import SpecError
from byzflow_lightning import RobustReducer
from byzflow_lightning.reducer.exchange import replica

pytestmark = pytest.mark.usefixtures("single_rank_group")


def attach_and_get_buffer_agreement(ddp):
    reducer = RobustReducer("mean")
    reducer.attach(ddp)
    return reducer.buffer_agreements[0]


@pytest.mark.parametrize("was_on", [True, False])
def test_the_broadcast_stops_in_a_torch_without_broadcast_buffers(monkeypatch, was_on):
    ddp = DistributedDataParallel(nn.BatchNorm1d(2))
    if not hasattr(ddp, "forward_sync_buffers"):
        pytest.skip("this torch has only the former name")
    ddp.forward_sync_buffers = was_on
    monkeypatch.delattr(DistributedDataParallel, "broadcast_buffers", raising=False)
    assert attach_and_get_buffer_agreement(ddp).shared == was_on
    assert not ddp.will_sync_module_buffers()


def test_a_switch_of_an_unknown_name_is_refused_if_there_are_buffers(monkeypatch):
    monkeypatch.setattr(replica, "BUFFER_SWITCHES", ("former_switch",))
    attach_and_get_buffer_agreement(DistributedDataParallel(nn.Linear(2, 2)))
    with pytest.raises(SpecError, match="buffers of rank 0") as refusal:
        attach_and_get_buffer_agreement(DistributedDataParallel(nn.BatchNorm1d(2)))
    assert torch.__version__ in str(refusal.value)


@pytest.mark.parametrize("is_due", [True, False])
def test_a_switch_without_effect_is_refused(monkeypatch, is_due):
    monkeypatch.setattr(DistributedDataParallel, "will_sync_module_buffers", lambda ddp: ddp.require_forward_param_sync)
    ddp = DistributedDataParallel(nn.BatchNorm1d(2))
    ddp.require_forward_param_sync = is_due
    with pytest.raises(SpecError, match="buffers of rank 0"):
        attach_and_get_buffer_agreement(ddp)
