"""Fixtures for the tests of nodes in one process."""

import pytest

from byzflow.federation.processes import node_process
from byzflow.transport import hub


@pytest.fixture(autouse=True)
def _quick_test_timeouts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a quick test, a node dials again at once, and no run begins without a node that is merely slow."""
    if not request.node.get_closest_marker("slow"):
        monkeypatch.setattr(hub, "MIN_BACKOFF_S", 0.01)
        monkeypatch.setattr(node_process, "CONNECT_GRACE_S", 300.0)
