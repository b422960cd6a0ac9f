"""What peers report of neighbours that lag, and how their runs end."""

import asyncio
from dataclasses import replace

import pytest
import torch
from torch import nn

from byzflow import Federation, LearnerNode, make_verdict
from byzflow.errors import InvalidRun
from byzflow.federation.rounds.own_history import OwnHistory
from byzflow.federation.rounds.schedule import Rounds
from byzflow.learning.steps.trainer_needs import _warn_once
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import judge_rounds
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.federation.paced_peers import make_async_settings, start_paced_peers

PEERS = {"federation.topology": "complete", "nodes.count": 3, "aggregation.aggregator": "auto", "aggregation.f": 1}
DATA = torch.zeros(4, 100), torch.zeros(4, dtype=torch.long)


class SteadyNode(LearnerNode):
    def __init__(self, step):
        super().__init__(nn.Linear(100, 2, bias=False), DATA)
        self.step = step

    def half_step(self):
        return self.get_parameters() + self.step


@pytest.mark.parametrize("lockstep", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.parametrize(
    ("steps", "suspects"),
    [([13, 8, 6, 4, 4, 2, 2, 2], []), ([5] * 7 + [-5], ["node 7"]), ([5] * 7 + [-40], ["node 7"])],
    ids=["lagging", "opposed by most", "too far for a lag"],
)
def test_lag_is_no_fault(steps, suspects, lockstep):
    torch.manual_seed(0)
    nodes = list(map(SteadyNode, steps))
    history = Federation(nodes, "k_regular:4", "auto", f=1, begin="copy", rounds=Rounds(lockstep=lockstep)).train(12)
    assert make_verdict(history).suspects == suspects
    assert suspects or "only lag" in str([report.unusual for report in history])


def test_a_model_from_before_a_long_pause_is_delayed_if_its_sender_says_so():
    history = OwnHistory(10)
    for position in range(1000, 1011):
        history.add_model(torch.full((4,), float(position)))
    assert history.measure_delay(torch.zeros(4), claimed_delay=1010) == 10
    assert history.measure_delay(torch.zeros(4)) == 0
    assert history.measure_delay(torch.full((4,), 1010.0), claimed_delay=1010) == 0


@pytest.mark.slow
def test_closing_mixes_bring_a_slow_peer_and_the_others_together():
    data = {"name": "digits", "partition": "label_skew", "per_node": 2}

    async def main():
        async with start_paced_peers(make_async_settings(6, data=data)) as paced:
            await paced.run_with_periods([1, 1, 1, 1, 4], 5)
            before = torch.stack([node.get_parameters() for node in paced.nodes.values()])
            paced.stop_pacing()
            await asyncio.gather(*paced.runs.values())
            after = torch.stack([node.get_parameters() for node in paced.nodes.values()])
            assert after.std(0).norm() < 0.2 * before.std(0).norm()

    asyncio.run(main())


@pytest.mark.parametrize("weight", [0.001, 0.3])
def test_a_suspect_has_not_recovered_while_it_gets_no_weight(weight):
    weights = {"a": 0.3, "b": 0.3, "c": weight}
    rounds = [Round(t, list(weights), weights, suspects={"c": "it opposes"} if t < 5 else {}) for t in range(1, 12)]
    assert ("recovered" in judge_rounds(rounds).entries[0].assessment) == (weight == 0.3)


def test_healthy_peers_end_without_a_warning():
    lines = []
    warnings = []
    peers = make_processes(make_deployment(make_config(PEERS)), say=lines.append, warn=warnings.append)
    asyncio.run(run_processes(peers.values()))
    assert warnings == []
    assert "tcp://:0" not in str(lines)


def test_peers_whose_every_step_fails_raise_and_save_nothing(tmp_path):
    files = {"model.file": str(tmp_path / "model.safetensors"), "federation.checkpoint": str(tmp_path / "saved")}
    deployment = make_deployment(make_config(PEERS | files))

    def make_broken_node(id):
        node = deployment.node(id)
        node.half_step = lambda: 1 / 0
        return node

    with pytest.raises(ExceptionGroup) as errors:
        asyncio.run(run_processes(make_processes(replace(deployment, node=make_broken_node)).values()))
    assert errors.group_contains(InvalidRun, match="ZeroDivisionError")
    assert not list(tmp_path.rglob("*.safetensors"))


@pytest.mark.parametrize(("local_steps", "count"), [(1, 1), (2, 0)])
def test_an_unused_optimizer_is_named_once(local_steps, count, caplog):
    _warn_once.cache_clear()
    node = LearnerNode(nn.Linear(100, 2), DATA, optimizer=torch.optim.Adam, local_steps=local_steps)
    node.half_step()
    node.half_step()
    assert caplog.text.count("set local_steps") == count
