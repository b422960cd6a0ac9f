"""Gradients and updates that travel in 16 bits."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from byzflow.errors import ByzflowError, FederationError
from byzflow.federation import Federation
from tests.federation.remote_runs import free_port, in_one_process, network, nodes, setup, star
from tests.federation.small import Valued


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_16_bits_halve_the_traffic_and_all_models_stay_equal(exchange: str) -> None:
    def file(**more: Any) -> dict[str, Any]:
        given = {"rounds": 20, "quorum": 4, "exchange": exchange, **more}
        return nodes(free_port(), honest=3, byzantine=1, federation=given, model={"name": "mlp"})

    whole, _ = asyncio.run(star(file()))
    small, workers = asyncio.run(star(plain := file(bits=16)))
    assert {each.digest for each in workers} == {small.model.digest()} == {in_one_process(plain)}
    assert small.model.digest() != whole.model.digest()
    for name in ("received_bytes", "sent_bytes"):
        half, all_bits = (sum(getattr(each, name) for each in server.history) for server in (small, whole))
        assert 0.4 < half / all_bits < 0.6
    assert abs(small.history[-1].metrics["loss"] - whole.history[-1].metrics["loss"]) < 0.01


def test_models_of_peers_do_not_travel_in_16_bits() -> None:
    with pytest.raises(ByzflowError, match=r"federation\.bits: is for gradients and updates"):
        setup(network(federation={"bits": 16}))
    with pytest.raises(ByzflowError, match=r"federation\.bits: must be 16, got 8"):
        setup(nodes(free_port(), federation={"bits": 8}))
    with pytest.raises(FederationError, match=r"bits=16 is for gradients and updates"):
        Federation([Valued(0), Valued(1), Valued(2)], "ring", "mean", bits=16)
    with pytest.raises(FederationError, match=r"bits must be 16, or None to send numbers as they are, got 8"):
        Federation([Valued(0), Valued(1), Valued(2)], "star", "mean", bits=8)
