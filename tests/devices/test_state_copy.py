"""The copy of the last step stays on a GPU only while that has room for it."""

import pytest
import torch

from byzflow_lightning.ddp.stalls.state_copy import StateCopy
from tests.second_device import DEVICE


@pytest.mark.parametrize(("free_copies", "ends_on_host"), [(3, True), (6, False)])
def test_the_copy_is_placed_anew_when_the_state_grows(free_copies, ends_on_host, monkeypatch):
    weights = torch.ones(1000, device=DEVICE)
    module = torch.get_device_module(weights.device)
    monkeypatch.setattr(module, "mem_get_info", lambda *_: (free_copies * weights.nbytes, 2**34))
    copy, places = StateCopy(weights.device), []
    for moments in [[]] * 2 + [[2 * weights, 3 * weights]] * 2:
        copy.renew({"weights": weights, "moments": moments}, has_trained=True)
        places.append({target.is_cpu for target in copy._targets.values()})
    assert places == [{False}, {False}, {True}, {ends_on_host}]
    module.synchronize()
    assert [float(moment[0]) for moment in copy.read()["moments"]] == [2, 3]
