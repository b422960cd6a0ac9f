"""Gradients and updates that travel in 16 bits."""

import asyncio
from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow.actors.mailbox import Message
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.errors import ByzflowError, FederationError
from byzflow.federation import Federation
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.peers.network.local import NodeMailbox
from byzflow.peers.network.messages import Heard
from byzflow.peers.network.protocol import Contract, check_vector
from tests.federation.remote_runs import (
    compute_simulated_digest,
    free_port,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
    run_star,
)
from tests.federation.stub_nodes import FixedGradientNode, FixedModelNode, ReversedMeanAttacker


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_16_bits_halve_the_traffic_and_all_models_stay_equal(exchange: str) -> None:
    def make_settings(**more: Any) -> dict[str, Any]:
        federation_keys = {"rounds": 20, "quorum": 4, "exchange": exchange, **more}
        return make_star_settings(free_port(), honest=3, byzantine=1, federation=federation_keys, model={"name": "mlp"})

    server_32, _ = asyncio.run(run_star(make_settings()))
    server_16, workers = asyncio.run(run_star(settings := make_settings(bits=16)))
    assert {worker.digest for worker in workers} == {server_16.model.digest()} == {compute_simulated_digest(settings)}
    assert server_16.model.digest() != server_32.model.digest()
    for name in ("received_bytes", "sent_bytes"):
        half, all_bits = (sum(getattr(report, name) for report in server.history) for server in (server_16, server_32))
        assert 0.4 < half / all_bits < 0.6
    assert abs(server_16.history[-1].metrics["loss"] - server_32.history[-1].metrics["loss"]) < 0.01


def test_models_of_peers_do_not_travel_in_16_bits() -> None:
    with pytest.raises(ByzflowError, match=r"federation\.bits: needs a server"):
        make_deployment_from_settings(make_gossip_settings(federation={"bits": 16}))
    with pytest.raises(ByzflowError, match=r"federation\.bits: .*got 8"):
        make_deployment_from_settings(make_star_settings(free_port(), federation={"bits": 8}))
    with pytest.raises(FederationError, match=r"bits=16 .*gradients"):
        Federation([FixedModelNode(0), FixedModelNode(1), FixedModelNode(2)], "ring", "mean", bits=16)
    with pytest.raises(FederationError, match=r"bits must be 16.*got 8"):
        Federation([FixedModelNode(0), FixedModelNode(1), FixedModelNode(2)], "star", "mean", bits=8)


def receive_in_16_bits(vectors: list[Tensor]) -> Heard:
    """Return the vectors as a server gets them from frames with 16 bits."""
    contract, mailbox = Contract("run", "schema", len(vectors[0]), bits=16), NodeMailbox()
    for sender, vector in enumerate(vectors):
        type, value, round, _ = contract.parse_message(contract.message("update", vector, 0, 0))
        mailbox.deliver(Message(type, value, sender, round))
    return asyncio.run(mailbox.collect("update", 0, range(len(vectors)), 1))


def draw_vectors(n: int, d: int) -> list[Tensor]:
    return list(torch.randn(n, d, generator=torch.Generator().manual_seed(0)))


def test_programs_and_ledgers_get_float32() -> None:
    vectors, aggregator = draw_vectors(3, 5), NodeAggregator(resolve_aggregator("median", 1), 1)
    heard = receive_in_16_bits(vectors)
    assert heard.values[1].dtype == torch.float32
    assert torch.equal(heard.values[1], vectors[1].bfloat16().float())
    value = aggregator.aggregate(heard).value
    aggregator.recorded = True
    record = aggregator.aggregate(receive_in_16_bits(vectors)).record
    assert record is not None
    assert {vector.dtype for vector in (value, record["output"], *record["inputs"].values())} == {torch.float32}
    assert torch.equal(value, record["output"])


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16])
def test_a_vector_in_16_bits_needs_the_length_of_the_model(dtype: torch.dtype) -> None:
    contract = Contract("run", "schema", 3, dtype, bits=16)
    for length, fault in ((3, None), (4, "a vector of another length or dtype")):
        _, value, _, _ = contract.parse_message(contract.message("update", torch.ones(length, dtype=dtype), 0, 0))
        assert check_vector(contract, value) == fault


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16])
@pytest.mark.parametrize("attackers", [0, 1])
def test_nodes_get_a_rounded_step_in_their_own_dtype(dtype: torch.dtype, attackers: int) -> None:
    honest = [FixedGradientNode([0.1 * k], dtype) for k in range(1, 4 + attackers)]

    async def run_round() -> None:
        async with Federation(
            [*honest, *[ReversedMeanAttacker() for _ in range(attackers)]], "star", "median", bits=16
        ) as run:
            await run.round()

    asyncio.run(run_round())
    assert honest[0].x.dtype == dtype
    assert torch.equal(honest[0].x, -honest[1].gradient.bfloat16().to(dtype))
