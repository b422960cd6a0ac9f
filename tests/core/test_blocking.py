"""Synchronous calls work inside a running event loop, and stop on an interrupt."""

import asyncio
import signal

import pytest
import torch

from byzflow import Federation, LearnerNode
from byzflow.actors import run_blocking
from byzflow_compat import byzpy


def train_gossip_federation():
    torch.manual_seed(0)
    samples = torch.randn(16, 2), torch.randint(2, (16,))
    models = [torch.nn.Linear(2, 2) for _ in range(4)]
    nodes = [LearnerNode(model, samples, seed=k) for k, model in enumerate(models)]
    Federation(nodes, "complete", "auto", f=1, begin="copy").train(rounds=2)
    return models[0].weight.tolist()


def run_negation_pipeline():
    application = byzpy.NodeApplication(name="a")
    graph = byzpy.make_single_operator_graph(node_name="y", operator=lambda x: -x, input_keys=["x"])
    application.register_pipeline("negate", graph)
    return application.run_pipeline_sync("negate", {"x": 1})


@pytest.mark.medium
@pytest.mark.parametrize("call", [train_gossip_federation, run_negation_pipeline], ids=["train", "run_pipeline"])
def test_a_call_has_the_same_result_inside_a_loop(call):
    async def run_as_notebook_cell():
        return call()

    assert asyncio.run(run_as_notebook_cell()) == call()


def test_an_interrupt_lets_the_coroutine_clean_up_and_the_outer_loop_go_on():
    events = []

    async def wait_for_ever():
        try:
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            events.append("cleaned up")

    async def run_as_notebook_cell():
        before = asyncio.current_task(), signal.getsignal(signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            run_blocking(wait_for_ever())
        assert (asyncio.current_task(), signal.getsignal(signal.SIGINT)) == before
        await asyncio.to_thread(events.append, "went on")

    asyncio.run(run_as_notebook_cell())
    assert events == ["cleaned up", "went on"]
