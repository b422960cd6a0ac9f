"""One plugin runs everywhere with the result of `RobustServer`, or is refused as `byzflow show` says."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, spread
from byzflow.cli import group
from byzflow.errors import RowsError, SpecError
from byzflow.graph import NodeScheduler, RobustOp, make_single_operator_graph, run_operator
from byzflow.places import CHECKS, find_places
from byzflow.testing import check_operator
from byzflow_flower import Robust
from tests.flower.federation import make_grid_from_update
from tests.lightning import plugin_ranks
from tests.lightning.shared_ranks import call_on_ranks
from tests.operators.third_party import KINDS, ROUNDS, SENDERS, SIZE, make_updates, run_server
from tests.packaging.temporary_plugins import install_plugin, temp_site_packages  # noqa: F401
from tests.ports import free_port

PLUGIN = """
import byzflow
from tests.operators.third_party import *

@byzflow.hookimpl
def byzflow_aggregators():
    return [Nearest, Radius, Strikes, Peaks, Sums]

@byzflow.hookimpl
def byzflow_preaggregators():
    return [ByNorm]
"""
REFUSING = {"Lightning, FSDP", "pool, sharded"}


def run_flower(operator, note):
    updates = [iter(rounds.numpy()) for rounds in make_updates().unbind(1)]
    grid = make_grid_from_update(lambda sent, sender: {"0": sent["0"] + next(updates[sender])}, SENDERS)
    models = []
    Robust(FedAvg(fraction_evaluate=0.0), operator).start(
        grid,
        ArrayRecord([np.zeros(SIZE, np.float32)]),
        num_rounds=ROUNDS,
        evaluate_fn=lambda _, arrays: models.append(torch.tensor(arrays["0"].numpy())),
    )
    return torch.stack(models).diff(dim=0)


def run_ranks(scenario, operator, note):
    result = call_on_ranks(SENDERS, scenario, operator, {"trust": "gather"} if 'trust="gather"' in note else {})
    if isinstance(result, Exception):
        raise result
    return result


def run_peers(operator, note):
    peers = [f"127.0.0.1:{free_port()}" for _ in range(SENDERS)]

    def train(index):
        model = torch.nn.ParameterList([torch.zeros(SIZE)]).requires_grad_()
        weights = model[0].detach()
        models = [weights.clone()]
        with byzflow.GossipPeer(model, peers, index, aggregator=operator, timeout=120) as peer:
            for update in make_updates()[:, index]:
                weights += update
                peer.mix()
                models.append(weights.clone())
        return torch.stack(models).diff(dim=0)

    with ThreadPoolExecutor(SENDERS) as threads:
        first, *others = threads.map(train, range(SENDERS))
    assert all(torch.equal(first, other) for other in others)
    return first


def run_pool(operator, note):
    assert note == "pool="
    return run_server(operator, pool="process:" if operator == KINDS["vector state"] else "thread:")


async def run_shards(operator, note):
    aggregates, state = [], {}
    async with ActorPool(ActorPoolConfig("thread:", count=3)) as pool:
        for updates in make_updates():
            if note == "spread=True":
                aggregates.append(await run_operator(RobustOp(operator, spread=True), {"rows": updates}, pool=pool))
                continue
            async with await spread(pool, updates) as held:
                result = await held.explain(operator, **state)
            aggregates.append(result.value)
            state = result.state
    return torch.stack(aggregates)


RUNS = {
    "Flower": run_flower,
    "Lightning, DDP": partial(run_ranks, plugin_ranks.run_ddp),
    "Lightning, FSDP": partial(run_ranks, plugin_ranks.run_fsdp),
    "GossipPeer": run_peers,
    "pool, one worker": run_pool,
    "pool, sharded": lambda operator, note: asyncio.run(run_shards(operator, note)),
}


def show_places(spec):
    return json.loads(CliRunner().invoke(group, ["show", spec, "--json"]).stdout)["places"]


@pytest.mark.slow
@pytest.mark.parametrize("place", CHECKS)
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_plugin_in_each_place(kind, place, temp_site_packages):  # noqa: F811
    install_plugin(temp_site_packages, "acme-kinds", PLUGIN)
    operator = KINDS[kind]
    runs, note = show_places(str(operator))[place].values()
    reads_coordinates = kind in ("coordinates", "vector state")
    assert runs == (not reads_coordinates or place not in REFUSING)
    if not runs:
        with pytest.raises((RowsError, SpecError), match=rf"{operator.name}.*(use DDP with trust|remove spread=True)"):
            RUNS[place](operator, note)
        return
    expected = run_server(operator.parts[-1])  # an order changes nothing
    torch.testing.assert_close(RUNS[place](operator, note), expected, atol=1e-5, rtol=1e-5)
    if place == "Lightning, DDP" and note:
        with pytest.raises(SpecError, match=rf"{operator.name}.*trust='gather'"):
            RUNS[place](operator, "")


@pytest.mark.slow
@pytest.mark.parametrize("place", ["Lightning, DDP", "Lightning, FSDP"])
@pytest.mark.parametrize("spec", ["fltrust", "screened_mean", "clamped_mean", "momentum | median", "ios", "dnc"])
def test_ranks_refuse_built_in_operators_as_reported(spec, place):
    operator = byzflow.parse(spec, f=1)
    runs, note = find_places(operator)[place]
    if runs:
        assert RUNS[place](operator, note).isfinite().all()
    else:
        with pytest.raises(SpecError):
            RUNS[place](operator, note)


@pytest.mark.slow
def test_ranks_warn_once_of_an_operator_that_reads_coordinates_only_later():
    (line,) = call_on_ranks(SENDERS, plugin_ranks.collect_late_warnings)
    assert "late(f=1)" in line
    assert "trust='gather'" in line


@pytest.mark.medium
def test_check_operator_reports_each_place(capsys):
    assert check_operator(KINDS["coordinates"]) is None
    output = capsys.readouterr()
    assert not output.out
    assert len(output.err.splitlines()) == len(CHECKS)
    assert 'peaks(f=1) in Lightning, DDP: yes, with trust="gather"' in output.err


def test_show_asks_for_a_missing_parameter():
    assert "centered_clipping(tau=...)" in CliRunner().invoke(group, ["show", "centered_clipping"]).stdout
    assert show_places("centered_clipping(tau=1)")["Flower"] == {"runs": True, "note": ""}
    assert show_places("fltrust")["Flower"] == {"runs": True, "note": "server_update="}


@dataclass(frozen=True)
class Listed(byzflow.Mixing):
    name = "listed"
    shares: list = field(default_factory=lambda: [1.0])

    def weights(self, gram):
        print("a plugin's own output")
        return torch.full((gram.n,), self.shares[0] / gram.n)


def test_a_trial_prints_nothing_of_the_plugin(capsys):
    assert find_places(Listed())["Flower"].runs
    assert capsys.readouterr().out == ""


def test_an_operator_without_a_hash_runs_beside_an_unused_pool():
    async def run():
        graph = make_single_operator_graph(node_name="mean", operator=RobustOp(Listed()), input_keys=("rows",))
        async with ActorPool(ActorPoolConfig("thread:", count=1)) as pool:
            return await NodeScheduler(graph, pool=pool).run({"rows": torch.ones(4, 2)})

    assert asyncio.run(run())["mean"].tolist() == [1, 1]
