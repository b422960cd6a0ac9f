"""A network that breaks, and disks that fail, a few times; `python -m tests.campaigns` repeats it by the hundred."""

import asyncio
from typing import Any

import pytest

from tests.campaigns import nodes
from tests.namespaces import find_skip_reason


@pytest.mark.slow
@pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason() or "available")
@pytest.mark.parametrize(
    "campaign", [nodes.inject_network_partitions, nodes.inject_checkpoint_faults], ids=["partitions", "checkpoints"]
)
def test_after_each_fault_all_goes_on(campaign: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "RECOVERY_TIMEOUT_S", 100.0)  # the machine may be slow
    assert asyncio.run(campaign(4, 1)) == []
