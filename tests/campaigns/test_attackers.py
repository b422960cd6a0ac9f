"""Attackers among Flower clients and DDP ranks; the command `tests.campaigns.attackers` attacks every surface."""

from random import Random

import pytest

from tests.campaigns import attackers


@pytest.mark.slow
@pytest.mark.parametrize(("surface", "package"), [("flower", "flwr"), ("ddp", "lightning")])
def test_an_attacker_breaks_no_promise(surface: str, package: str) -> None:
    pytest.importorskip(package)
    report = attackers.AttackReport()
    attackers.SURFACES[surface](Random(1), report)
    assert report.attempts
    assert not report.violations
