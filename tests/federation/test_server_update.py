"""Aggregators that compare the nodes with the server's own vector, such as `fltrust`."""

import asyncio
from typing import Any

import pytest

from byzflow.config.config import Config
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import ByzflowError, SpecError
from byzflow.federation import Federation
from byzflow.federation.nodes import AttackNode
from byzflow.federation.rounds.adversary import Adversary
from tests.federation.linear_learners import make_linear_learners
from tests.federation.remote_runs import (
    compute_simulated_digest,
    free_port,
    make_deployment_from_settings,
    make_star_settings,
    run_star,
)
from tests.federation.stub_nodes import FixedGradientNode

pytestmark = pytest.mark.medium

MALICIOUS_IDS = [0, 1, 2]  # malicious nodes of five


@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_a_server_with_data_withstands_a_majority(exchange: Any) -> None:
    async def measure_final_accuracy(aggregator: str, server: Any) -> float:
        members = [
            AttackNode("sign_flip") if id in MALICIOUS_IDS else node for id, node in enumerate(make_linear_learners(5))
        ]
        options = {"f": 3} if aggregator == "fltrust" else {}
        adversary = Adversary(MALICIOUS_IDS)
        async with Federation(
            members, "star", aggregator, exchange=exchange, server=server, adversary=adversary, **options
        ) as federation:
            return (await federation.run(20))[-1].metrics["accuracy"]

    assert asyncio.run(measure_final_accuracy("fltrust", make_linear_learners(6)[5])) > 0.9
    assert asyncio.run(measure_final_accuracy("mean", None)) < 0.5


def test_a_server_that_fails_takes_no_step_and_the_run_goes_on() -> None:
    def raise_out_of_memory(output: Any, target: Any) -> Any:
        raise RuntimeError("no memory")

    members, server = make_linear_learners(5), make_linear_learners(6)[5]
    server.learner.criterion = raise_out_of_memory
    history = Federation(members, "star", "fltrust", f=1, server=server).train(2)
    assert all("no memory" in report.errors["server"] for report in history)
    assert all(report.problem for report in history)


def test_a_server_without_data_is_an_error_before_the_first_round() -> None:
    members = [FixedGradientNode([1.0, 2.0]) for _ in range(4)]
    with pytest.raises(SpecError, match=r"server= is missing.*server=Learner"):
        Federation(members, "star", "fltrust", f=1)
    with pytest.raises(SpecError, match=r"but object has no honest_gradient_for_next_batch"):
        Federation(members, "star", "fltrust", f=1, exchange="gradients", server=object())
    with pytest.raises(SpecError, match=r"this graph has no server"):
        Federation(members, "ring", "fltrust", f=1)


def make_fltrust_settings(**sections: Any) -> dict[str, Any]:
    return make_star_settings(free_port(), honest=3, byzantine=1, aggregation={"aggregator": "fltrust"}, **sections)


@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_a_file_gives_the_server_a_share_of_the_data(exchange: str) -> None:
    settings = make_fltrust_settings(data={"server_share": 0.1}, federation={"quorum": 4, "exchange": exchange})
    config = convert_to_struct(settings, Config, "the file")
    assert config.data.server_share == 0.1
    server, _ = asyncio.run(run_star(settings))
    assert server.history[-1].metrics["accuracy"] > server.history[0].metrics["accuracy"]
    assert server.model.digest() == compute_simulated_digest(settings)


def test_a_file_without_data_for_the_server_is_an_error() -> None:
    with pytest.raises(ByzflowError, match=r"data\.server_share: fltrust\(f=1\) needs"):
        make_deployment_from_settings(make_fltrust_settings())
    with pytest.raises(ByzflowError, match=r"aggregation\.aggregator: fltrust.* star"):
        compute_simulated_digest({**make_fltrust_settings(), "federation": {"topology": "full", "rounds": 1}})
