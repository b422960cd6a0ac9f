"""The copy of the last step stays on a GPU only while that has room for it."""

import torch

from byzflow_lightning.ddp.stalls.state_copy import StateCopy
from tests.second_device import DEVICE


def test_the_copy_moves_to_the_host_when_the_state_outgrows_the_free_memory(monkeypatch):
    weights = torch.ones(1000, device=DEVICE)
    module = torch.get_device_module(weights.device)
    monkeypatch.setattr(module, "mem_get_info", lambda *_: (3 * weights.nbytes, 2**34))
    copy, places = StateCopy(weights.device), []
    for moments in ([], [], [2 * weights, 3 * weights]):
        copy.renew({"weights": weights, "moments": moments}, has_trained=True)
        places.append({target.is_cpu for target in copy._targets.values()})
    assert places == [{False}, {False}, {True}]
    assert [float(moment[0]) for moment in copy.read()["moments"]] == [2, 3]
