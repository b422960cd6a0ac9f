"""One stateful, delayed attack strikes in the same rounds at each entry point."""

import re
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from inspect import getsource
from typing import ClassVar

import lightning.pytorch as pl
import pytest
import torch
from torch import nn

import byzflow
from byzflow.config.config import parse_config
from byzflow.experiments.identity import resolve_id_settings
from byzflow.federation import HonestNode, Rounds
from byzflow.testing import check_operator
from byzflow_lightning import AttackedDDP, GossipTraining, VirtualWorkers
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.flower.federation import make_reply
from tests.flower_home import CAN_FIND_PROCESSES, open_flower_home, run_flwr
from tests.lightning.flower_clients import (
    ArrayRecord,
    ClientApp,
    ConfigRecord,
    LocalGrid,
    Message,
    RecordDict,
)
from tests.packaging.temporary_plugins import install_plugin, temp_site_packages  # noqa: F401 (a fixture)

from byzflow_flower import AttackedGrid  # isort: skip  # after the module that filters Flower's warnings
from byzflow_flower.mods import send  # isort: skip

DELAY = 3
ROUNDS = 6
STRIKES = [3, 4, 5]
STRENGTH = 1e4  # far beyond an honest step, which is about 1


@dataclass(frozen=True)
class Forgetful(byzflow.Attack, byzflow.Mixing):
    """Send the honest mean for some rounds, and then a multiple of it."""

    name: ClassVar[str] = "forgetful"

    def weights(self, gram, *, round):
        return (STRENGTH if round >= DELAY else 1.0) * gram.mean_of(range(gram.n))


@dataclass(frozen=True)
class Sleeper(Forgetful):
    """Strike as `Forgetful`, but only with the memory of an earlier call."""

    name: ClassVar[str] = "sleeper"

    def weights(self, gram, *, round, calls=0):
        return super().weights(gram, round=round if calls else 0)

    def remember(self, step):
        return {"calls": step.extras.get("calls", 0) + 1}


@dataclass(frozen=True)
class Insider(byzflow.Attack, byzflow.Mixing):
    """Require the aggregator and its state."""

    name: ClassVar[str] = "insider"

    def weights(self, gram, *, against, against_state):
        return -gram.mean_of(range(gram.n))


def list_strikes(models):
    """Return the rounds from 0 in which the mean of the updates was large."""
    steps = torch.tensor([float(model) for model in models]).diff().abs()
    return (steps > STRENGTH / 100).nonzero().flatten().tolist()


def run_flower(attack, as_mod, skipped=(), sends_round=True):
    """Node 1 attacks, and is not sampled in the `skipped` rounds."""

    def make_app(*mods):
        app = ClientApp(mods=list(mods))
        app.train()(lambda message, _: make_reply(message, {"w": torch.ones(1).numpy()}, {"num-examples": 1}))
        return app

    grid = LocalGrid({1: make_app(send(attack)) if as_mod else make_app(), 2: make_app(), 3: make_app()})
    if not as_mod:
        grid = AttackedGrid(grid, attack, nodes=[1])
    models = [0.0]
    for round in range(ROUNDS):
        config = ConfigRecord({"server-round": round + 1} if sends_round else {})
        content = {"arrays": ArrayRecord({"w": torch.zeros(1)}), "config": config}
        nodes = [2, 3] if round in skipped else [1, 2, 3]
        replies = grid.send_and_receive([Message(RecordDict(content), node, "train") for node in nodes])
        models.append(models[-1] + sum(reply.content["arrays"]["w"].numpy().item() for reply in replies))
    return list_strikes(models)


class Climber(HonestNode):
    """Each step adds 1 to its model."""

    def __init__(self):
        self.models = [torch.zeros(1)]

    def next_batch(self):
        return None, None

    def honest_gradient(self, x, y):
        return -torch.ones(1)

    def apply_server_gradient(self, gradient):
        self.models.append(self.models[-1] - gradient)


def run_federation(attack):
    nodes = [Climber(), Climber(), Climber(), byzflow.AttackNode(attack)]
    byzflow.Federation(nodes, "star", "mean", f=0).train(ROUNDS)
    return list_strikes(nodes[0].models)


def run_peers(attack):
    def run_site(peers, index):
        model, models = nn.Linear(1, 1, bias=False), [0.0]
        nn.init.zeros_(model.weight)
        options = {"attackers": [2], "aggregator": "mean", "timeout": WAIT_S}
        with byzflow.AttackedPeer(model, peers, index, attack, **options) as peer:
            for _ in range(ROUNDS):
                model.weight.data += 1
                peer.mix()
                models.append(model.weight.item())
        return models

    return list_strikes(run_sites(run_site, 3)[0])


class Slope(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.w = nn.Parameter(torch.zeros(1))

    def training_step(self, batch, index):
        return -self.w.sum()

    def on_train_batch_end(self, outputs, batch, index):
        self.log(f"after {index}", self.w.item(), batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


class Unfreezing(Slope):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Parameter(torch.zeros(1), requires_grad=False)

    def on_train_batch_start(self, batch, index):
        self.frozen.requires_grad_(index > 0)


class Overflowing(Slope):
    def training_step(self, batch, index):
        return -self.w.sum() * (torch.inf if index == 1 else 1)


def run_trainer(attack, is_virtual, module=Slope):
    options = {"accelerator": "cpu", "logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    if is_virtual:
        options["callbacks"] = [VirtualWorkers(4, 1, attack=attack, aggregator="mean", momentum=0.0)]
    else:
        options |= {"callbacks": [AttackedDDP(attack, ranks=[1])], "strategy": "ddp_fork", "devices": 2}
    trainer = pl.Trainer(max_steps=ROUNDS, **options)
    trainer.fit(module(), torch.utils.data.DataLoader(torch.zeros(64, 1), 4))
    return list_strikes([0.0, *(trainer.callback_metrics[f"after {step}"] for step in range(ROUNDS))])


def run_gossip_training(attack):
    """The vectors are models, so the strikes show in their ratio."""
    models = []

    class Recorded(Slope):
        def on_train_batch_start(self, batch, index):
            models.append(self.w.item())

    loader = torch.utils.data.DataLoader(torch.zeros(64, 1), 4)
    attackers = [byzflow.AttackNode(attack)]
    GossipTraining(Recorded(), [loader], "complete", "mean", f=0, attackers=attackers).train(ROUNDS + 1)
    return [round for round in range(ROUNDS) if models[round + 1] > STRENGTH / 100 * (models[round] + 1)]


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "run",
    [
        pytest.param(partial(run_flower, as_mod=True), id="mod"),
        pytest.param(partial(run_flower, as_mod=True, sends_round=False), id="mod without a round"),
        pytest.param(partial(run_flower, as_mod=True, skipped=[0, 2]), id="sampled mod"),
        pytest.param(partial(run_flower, as_mod=False), id="grid"),
        pytest.param(partial(run_flower, as_mod=False, sends_round=False), id="grid without a round"),
        pytest.param(partial(run_flower, as_mod=False, skipped=[0, 2]), id="sampled grid"),
        pytest.param(run_federation, id="federation"),
        pytest.param(run_peers, id="peers"),
        pytest.param(partial(run_trainer, is_virtual=True), id="virtual workers"),
        pytest.param(partial(run_trainer, is_virtual=True, module=Overflowing), id="virtual workers that overflow"),
        pytest.param(partial(run_trainer, is_virtual=True, module=Unfreezing), id="virtual workers that unfreeze"),
        pytest.param(run_gossip_training, id="gossip training"),
        pytest.param(partial(run_trainer, is_virtual=False), id="ddp", marks=pytest.mark.slow),
    ],
)
def test_a_delayed_attack_strikes_in_the_same_rounds(run):
    assert run(Sleeper(f=1)) == STRIKES
    assert run(Forgetful(f=1)) == STRIKES


FLOWER_APP = """
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import byzantine
from byzflow_flower.mods import send

{definitions}
client = ClientApp(mods=[byzantine(send(Sleeper(f=1)), f=2)])
server = ServerApp()


@client.train()
def add_one(message, context):
    arrays = ArrayRecord([message.content["arrays"]["0"].numpy() + 1])
    return Message(RecordDict(dict(arrays=arrays, metrics=MetricRecord({{"num-examples": 1}}))), reply_to=message)


@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=3, min_available_nodes=3)
    show = lambda _, arrays: print("model:", arrays["0"].numpy().item(), flush=True)
    strategy.start(grid, ArrayRecord([np.zeros(1)]), ROUNDS, evaluate_fn=show)
"""
FLOWER_PROJECT = """
[project]
name = "sleepers"
version = "1.0.0"

[tool.flwr.app]
publisher = "byzflow"
components = { serverapp = "sleepers:server", clientapp = "sleepers:client" }
"""


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="finds what Flower left running in /proc")
def test_two_colluders_strike_together_under_flwr_run(tmp_path):
    app = tmp_path / "sleepers"
    app.mkdir()
    definitions = [f"{DELAY = }", f"{ROUNDS = }", f"{STRENGTH = }", getsource(Forgetful), getsource(Sleeper)]
    (app / "sleepers.py").write_text(FLOWER_APP.format(definitions="\n".join(definitions)))
    (app / "pyproject.toml").write_text(FLOWER_PROJECT)
    nodes = "--federation-config", "num-supernodes=3 client-resources-num-cpus=1"
    with open_flower_home() as home:
        log = run_flwr("run", ".", "local", "--stream", *nodes, home=home, app=app)
    steps = torch.tensor([float(model) for model in re.findall(r"model: (\S+)", log)]).diff()
    expected = [(2 * STRENGTH + 1) / 3 if round in STRIKES else 1 for round in range(ROUNDS)]
    assert steps.tolist() == pytest.approx(expected, rel=1e-4), log


SEEN_ROUNDS = []


@dataclass(frozen=True)
class Witness(byzflow.Attack, byzflow.Mixing):
    """Note the round of each call."""

    name: ClassVar[str] = "witness"

    def weights(self, gram, *, round):
        SEEN_ROUNDS.append(round)
        return gram.mean_of(range(gram.n))


@pytest.mark.medium
@pytest.mark.parametrize(("graph", "fraction"), [("star", 0.5), ("ring", 1.0)])
def test_a_federation_passes_its_round_whoever_is_sampled_or_receives(graph, fraction):
    x = torch.randn(16, 2)
    nodes = [byzflow.LearnerNode(nn.Linear(2, 2), (x, (x[:, 0] > 0).long())) for _ in range(7)]
    nodes.append(byzflow.AttackNode(Witness(f=1)))
    federation = byzflow.Federation(nodes, graph, "median", f=1, begin="copy", rounds=Rounds(fraction=fraction))
    SEEN_ROUNDS.clear()
    history = federation.train(8)
    present = [round for round, report in enumerate(history) if graph == "ring" or 7 in report.weights]
    assert sorted(set(SEEN_ROUNDS)) == present
    assert list(range(len(SEEN_ROUNDS))) != SEEN_ROUNDS, "a count of the calls must differ from the round"


@pytest.mark.medium
@pytest.mark.parametrize("attack", [Forgetful(f=1), Sleeper(f=1), Insider(f=1)], ids=str)
def test_check_operator_passes_the_documented_arguments(attack):
    check_operator(attack)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("attack", "federation", "is_outdated"),
    [
        ("delayed", {"topology": "ring"}, True),
        ("delayed", {"fraction": 0.8}, True),
        ("delayed", {}, False),
        ("switching(first=ipm, second=alie)", {"fraction": 0.8}, True),
        ("switching(first=ipm, second=alie)", {"topology": "ring"}, False),
        ("gaussian", {"fraction": 0.8}, False),
        ("backdoor(until=3)", {"fraction": 0.8}, False),
    ],
)
def test_runs_whose_attack_counted_its_calls_are_outdated(attack, federation, is_outdated, temp_site_packages):  # noqa: F811
    source = (files("byzflow.cli") / "templates" / "plugin" / "byzflow_midpoint_attack.py").read_text()
    install_plugin(temp_site_packages, "delayed", source.replace("byzflow_midpoint_attack", "delayed"))
    settings = {"federation": federation, "nodes": {"honest": 9, "byzantine": 1}, "attack": {"name": attack}}
    config = parse_config(settings | {"aggregation": {"aggregator": "median"}}, "file")
    assert ("attack rounds" in resolve_id_settings(config)) == is_outdated
