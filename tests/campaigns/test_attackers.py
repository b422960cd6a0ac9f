"""Attackers among Flower clients and DDP ranks; the command `tests.campaigns.attackers` attacks every surface."""

from __future__ import annotations

from random import Random

import pytest

from tests.campaigns import attackers


@pytest.mark.slow
@pytest.mark.parametrize(("surface", "needs"), [("flower", "flwr"), ("ddp", "lightning")])
def test_an_attacker_breaks_no_promise(surface: str, needs: str) -> None:
    pytest.importorskip(needs)
    found = attackers.Found()
    attackers.SURFACES[surface](Random(1), found)
    assert found.attempts
    assert not found.violations
