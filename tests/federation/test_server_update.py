"""Aggregators that compare the nodes with the server's own vector, such as `fltrust`."""

from __future__ import annotations

import asyncio
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import nn

from byzflow.config.config import Config
from byzflow.config.typed_file import convert_to_struct
from byzflow.errors import ByzflowError, SpecError
from byzflow.federation import Federation, LearnerNode
from byzflow.federation.nodes import AttackNode
from byzflow.federation.rounds.adversary import Adversary
from tests.federation.remote_runs import free_port, in_one_process, nodes, setup, star
from tests.federation.small import Fixed

MOST = [0, 1, 2]  # malicious nodes of five


def learners(count: int) -> list[LearnerNode]:
    torch.manual_seed(0)
    model, x = nn.Linear(4, 3), torch.randn(60 * count, 4)
    parts = zip(x.split(60), x[:, :3].argmax(1).split(60), strict=True)
    return [LearnerNode(deepcopy(model), each, lr=0.5, test=(x, x[:, :3].argmax(1))) for each in parts]


@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_a_server_with_data_withstands_a_majority(exchange: Any) -> None:
    async def accuracy(aggregator: str, server: Any) -> float:
        own = [AttackNode("sign_flip") if id in MOST else node for id, node in enumerate(learners(5))]
        options = {"f": 3} if aggregator == "fltrust" else {}
        adversary = Adversary(MOST)
        async with Federation(
            own, "star", aggregator, exchange=exchange, server=server, adversary=adversary, **options
        ) as federation:
            return (await federation.run(20))[-1].metrics["accuracy"]

    assert asyncio.run(accuracy("fltrust", learners(6)[5])) > 0.9
    assert asyncio.run(accuracy("mean", None)) < 0.5


def test_a_server_that_fails_takes_no_step_and_the_run_goes_on() -> None:
    def loss(output: Any, target: Any) -> Any:
        raise RuntimeError("no memory")

    own, server = learners(5), learners(6)[5]
    server.learner.criterion = loss
    history = Federation(own, "star", "fltrust", f=1, server=server).train(2)
    assert all("no memory" in report.errors["server"] for report in history)
    assert all(report.problem for report in history)


def test_a_server_without_data_is_an_error_before_the_first_round() -> None:
    own = [Fixed([1.0, 2.0]) for _ in range(4)]
    with pytest.raises(SpecError, match=r"needs an update of the server, but server= is missing: pass server=Learner"):
        Federation(own, "star", "fltrust", f=1)
    with pytest.raises(SpecError, match=r"but object has no honest_gradient_for_next_batch"):
        Federation(own, "star", "fltrust", f=1, exchange="gradients", server=object())
    with pytest.raises(SpecError, match=r"this graph has no server"):
        Federation(own, "ring", "fltrust", f=1)


def file(**more: Any) -> dict[str, Any]:
    return nodes(free_port(), honest=3, byzantine=1, aggregation={"aggregator": "fltrust"}, **more)


@pytest.mark.parametrize("exchange", ["gradients", "updates"])
def test_a_file_gives_the_server_a_share_of_the_data(exchange: str) -> None:
    plain = file(data={"server_share": 0.1}, federation={"quorum": 4, "exchange": exchange})
    made = convert_to_struct(plain, Config, "the file")
    assert made.data.server_share == 0.1
    server, _ = asyncio.run(star(plain))
    assert server.history[-1].metrics["accuracy"] > server.history[0].metrics["accuracy"]
    assert server.model.digest() == in_one_process(plain)


def test_a_file_without_data_for_the_server_is_an_error() -> None:
    with pytest.raises(
        ByzflowError, match=r"data\.server_share: fltrust\(f=1\) needs an update of the server: give it"
    ):
        setup(file())
    with pytest.raises(ByzflowError, match=r"aggregation\.aggregator: fltrust.* star"):
        in_one_process({**file(), "federation": {"topology": "full", "rounds": 1}})
