"""A user's code may have hints with names that exist only for a type checker, and aliases of `type` statements."""

import pickle
import re
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringDataModule, BoringModel
from torch import nn

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, run_blocking
from byzflow.errors import ArgumentError, ContractError, SpecError
from byzflow.federation import VirtualNode
from byzflow.hookspecs import Schema
from byzflow.parameters import faults, param
from byzflow.passes import ClippedSum
from byzflow.testing import check_operator
from byzflow.transport.objects import pickle_code
from byzflow_compat.byzpy.nodes import DistributedByzantineNode
from byzflow_flower import AttackedGrid, LocalGrid, Robust
from byzflow_lightning import RobustGossip, VirtualWorkers, client_app
from tests.core.source_code import read_sources
from tests.federation.loop_peers import WAIT_S, run_sites
from tests.flower.federation import make_grid, make_initial_model
from tests.packaging.temporary_plugins import install_plugin, temp_site_packages  # noqa: F401

if TYPE_CHECKING:
    from typing import Any as Unknown

type Mode = Literal["low", "high"]
type Count = Annotated[int, "times"] | None
type Hidden = list[Unknown]
ROWS = torch.tensor([[1.0, 2.0], [2.0, 1.0], [3.0, 3.0], [2.0, 2.0], [9.0, 9.0]])


def add_hints(function, calls):
    """Return the function of one argument with such hints. It adds itself to `calls`."""

    def call(argument: Unknown) -> Unknown:
        calls.add(call)
        return function(argument)

    return call


def test_these_hints_cannot_be_evaluated():
    with pytest.raises(NameError, match="Unknown"):
        _ = add_hints(len, set()).__annotations__


@pytest.mark.medium
def test_one_helper_reads_signatures():
    pattern = re.compile(r"\binspect\.(signature|getfullargspec)\(|^from inspect import .*\bsignature\b", re.MULTILINE)
    assert [module for module, code in read_sources().items() if pattern.search(code)] == ["byzflow.common.type_hints"]


# Plugins


@dataclass(frozen=True)
class Weighted(byzflow.Mixing):
    name: ClassVar[str] = "weighted"
    table: ClassVar[Unknown] = None
    rounds = byzflow.sender_state()

    def weights(self, gram: Unknown, state: Unknown) -> Unknown:
        state.rounds = state.rounds + 1
        return gram.mean_of(range(gram.n))

    def explain_exclusion(self, state: Unknown) -> Unknown:
        return None


@dataclass(frozen=True)
class Screened(byzflow.ScreenedMixing):
    name: ClassVar[str] = "screened"

    def weights(self, arrays: Unknown) -> Unknown:
        return ClippedSum(1.0, np.inf, np.full(arrays.n, 1 / arrays.n))


@dataclass(frozen=True)
class ByColumn(byzflow.CoordinateWise):
    name: ClassVar[str] = "by_column"

    def columns(self, x: Unknown) -> Unknown:
        return x.mean(0)


@dataclass(frozen=True)
class Unmixed(byzflow.PreAggregator):
    name: ClassVar[str] = "unmixed"

    def weights(self, gram: Unknown) -> Unknown:
        return torch.eye(gram.n, dtype=torch.float64)


@dataclass(frozen=True)
class ByRows(byzflow.RowsOperator):
    name: ClassVar[str] = "by_rows"

    def produce(self, rows: Unknown) -> Unknown:
        (result,) = rows.layout.empty(1)
        for span in rows.layout.spans(width=64):
            result[span.leaf][span.start : span.stop] = rows.tile(span).mean(0)
        return [result]


@dataclass(frozen=True)
class Reversed(byzflow.Attack, byzflow.Mixing):
    name: ClassVar[str] = "reversed"

    def weights(self, gram: Unknown) -> Unknown:
        return -gram.mean_of(range(gram.n))


@pytest.mark.parametrize("kind", [Weighted, Screened, ByColumn, Unmixed, ByRows])
def test_an_aggregator_of_each_kind_runs(kind):
    operator = kind() >> ByColumn() if kind is Unmixed else kind()
    torch.testing.assert_close(byzflow.aggregate(operator, ROWS), ROWS.mean(0))


def test_an_attack_runs():
    torch.testing.assert_close(byzflow.attack(Reversed(f=1), ROWS)[0], -ROWS.mean(0))


@pytest.mark.medium
def test_check_operator_passes():
    check_operator(Weighted())


PLUGIN = """
import byzflow
from byzflow.actors.thread import ThreadBackend
from byzflow.hookspecs import Schema

class Hinted(ThreadBackend):
    scheme = "hinted"

    @classmethod
    def from_url(cls, url: Unknown, **options: Unknown) -> Unknown:
        return ThreadBackend.from_url("thread:", **options)

@byzflow.hookimpl
def byzflow_backends() -> list[Unknown]:
    return [Hinted]
"""


async def run_on_pool(url, function, *arguments):
    async with ActorPool(ActorPoolConfig(url, count=1)) as pool:
        return await pool.run_subtask(SubTask(function, arguments))


def test_a_hook_registers_a_backend(temp_site_packages):  # noqa: F811
    install_plugin(temp_site_packages, "hinted-plugin", PLUGIN)
    assert run_blocking(run_on_pool("hinted:", add_hints(abs, set()), -2)) == 2


def test_a_schema_runs():
    def make_with_log(config: Unknown, log: Unknown) -> Unknown:
        return config, log

    assert Schema("one", add_hints(abs, set()))(-2) == 2
    assert Schema("two", make_with_log)(1, "log") == (1, "log")


@dataclass(frozen=True)
class Aliased(ByColumn):
    f: int = faults()
    mode: Mode = "low"
    other: Mode | None = None
    times: Count = param("times", 1, ge=1)


def test_a_parameter_of_an_alias_has_its_values():
    assert Aliased(f=1, mode="high", other="low", times=None).mode == "high"
    with pytest.raises(SpecError, match="mode must be low or high, got 'middle'"):
        Aliased(f=1, mode="middle")
    with pytest.raises(SpecError, match="times must be an int >= 1 or none, got 0"):
        Aliased(f=1, times=0)


def test_a_parameter_of_an_unknown_type_is_refused():
    @dataclass(frozen=True)
    class Direct(ByColumn):
        inner: Unknown | None = None

    @dataclass(frozen=True)
    class ByAlias(ByColumn):
        inner: Hidden | None = None

    for kind, name in (Direct, "Unknown"), (ByAlias, "Hidden"):
        with pytest.raises(ContractError, match=f"{kind.__name__}.inner: .*{name}.*TYPE_CHECKING"):
            kind()


# Arguments


class Net(nn.Linear):
    def __init__(self) -> None:
        super().__init__(2, 2)

    def forward(self, x: Unknown) -> Unknown:
        return super().forward(x)


class SteppingNet(BoringModel):
    def training_step(self, batch: Unknown, batch_idx: Unknown) -> Unknown:
        return self(batch[0]).square().mean()


def compute_criterion(outputs: Unknown, targets: Unknown) -> Unknown:
    return nn.functional.cross_entropy(outputs, targets)


def test_a_server_calls_its_loss():
    calls = set()
    server = byzflow.RobustServer(f=1, server_loss=add_hints(lambda model: model.square().sum(), calls))
    server.aggregate(dict(enumerate(ROWS)), start=torch.zeros(2))
    assert calls


def test_a_trace_calls_its_loss():
    def compute_losses(model: Unknown, samples: Unknown) -> Unknown:
        return (samples @ model).square()

    server = byzflow.RobustServer(f=1, contributions=True)
    model = server.aggregate(dict(enumerate(ROWS)), start=torch.zeros(2)).value
    assert "4" in str(server.contributions.trace(compute_losses, model, *torch.ones(2, 100, 2)))


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")  # Lightning's advice
def test_a_peer_and_its_callback_call_their_losses():
    calls = set()
    losses = [add_hints(lambda model: sum(array.square().sum() for array in model.values()), calls) for _ in range(3)]

    def run_site(peers, index):
        model, options = BoringModel(), {"timeout": WAIT_S, "validation_loss": losses[index]}
        if index:
            with byzflow.GossipPeer(model, peers, index, **options) as peer:
                model.layer.bias.data += index
                peer.mix()
        else:
            gossip = RobustGossip(peers, index, **options)
            Trainer(max_steps=1, callbacks=[gossip], logger=False, enable_checkpointing=False).fit(model)

    run_sites(run_site, 3)
    assert calls == set(losses)


def test_a_loss_of_two_arguments_is_refused_with_its_hints():
    with pytest.raises(ArgumentError, match=r"takes \(outputs: Unknown, targets: Unknown\)"):
        byzflow.RobustServer(server_loss=compute_criterion)


@pytest.mark.parametrize("as_dict", [False, True])
def test_a_validation_loss_calls_forward_and_the_criterion(as_dict):
    net, x, y = Net(), torch.randn(200, 2), torch.randint(2, (200,))
    loss = byzflow.ValidationLoss(net, [{"x": x, "labels": y}] if as_dict else (x, y), compute_criterion)
    assert loss(net.state_dict()) == pytest.approx(compute_criterion(net(x), y).item())


def test_a_validation_loss_calls_training_step():
    net, batch = SteppingNet(), (torch.randn(200, 32), torch.zeros(200))
    loss = byzflow.ValidationLoss(net, [batch])
    assert loss(net.state_dict()) == pytest.approx(net.training_step(batch, 0).item())


@pytest.mark.medium
def test_a_federation_calls_each_function():
    calls = set()
    optimizer = add_hints(lambda parameters: torch.optim.SGD(parameters, 0.1), calls)
    batch_attack = add_hints(lambda batch: batch, calls)
    data = torch.randn(8, 32), torch.randint(2, (8,))

    class Node(byzflow.LearnerNode):
        def __init__(self, id: Unknown) -> None:
            options = {"local_steps": 2, "loss": compute_criterion if id else None}
            super().__init__(SteppingNet(), data, optimizer=optimizer, batch_attack=batch_attack, **options)

    topology, loss = add_hints(lambda _: "complete", calls), add_hints(lambda model: model.square().sum(), calls)
    for arguments in {"topology": topology, "aggregator": "mean"}, {"topology": "star", "f": 1, "server_loss": loss}:
        nodes = [Node(0), *(VirtualNode(Node, id) for id in range(1, 4))]
        assert not byzflow.Federation(dict(enumerate(nodes)), begin="copy", **arguments).train(1)[0].errors
    assert calls == {optimizer, batch_attack, topology, loss}


@pytest.mark.medium
def test_flower_calls_each_function(tmp_path):
    calls = set()
    loss = add_hints(lambda arrays: sum(np.square(array).sum() for array in arrays.to_numpy_ndarrays()), calls)
    update, is_attacker = add_hints(lambda arrays: arrays, calls), add_hints(lambda message: False, calls)

    def average(replies: Unknown, key: Unknown) -> Unknown:
        calls.add(average)
        return MetricRecord({"replies": len(replies)})

    def evaluate(server_round: Unknown, arrays: Unknown) -> Unknown:
        calls.add(evaluate)
        return MetricRecord({"round": server_round})

    class Own(FedAvg):
        def __init__(self, rate: Unknown = 1) -> None:
            super().__init__(evaluate_metrics_aggr_fn=average)

        def start(self, grid: Unknown, initial_arrays: Unknown, **options: Unknown) -> Unknown:
            return super().start(grid, initial_arrays, **options)

    grid = AttackedGrid(make_grid(), "sign_flip", nodes=is_attacker)
    Robust(Own(), server_loss=loss, checkpoint=tmp_path).start(grid, make_initial_model(), num_rounds=1)
    Robust(Own(), "fltrust", server_update=update).start(grid, make_initial_model(), num_rounds=1, evaluate_fn=evaluate)
    assert calls == {loss, update, is_attacker, average, evaluate}


@pytest.mark.medium
def test_client_app_calls_each_function():
    calls = set()

    def make_options(context: Unknown, config: Unknown) -> Unknown:
        return {"max_steps": config["steps"]}

    def pass_on(message: Unknown, context: Unknown, call_next: Unknown) -> Unknown:
        calls.add(pass_on)
        return call_next(message, context)

    functions = {
        "module": add_hints(lambda _: BoringModel(), calls),
        "datamodule": add_hints(lambda _: BoringDataModule(), calls),
        "count": add_hints(len, calls),
        "poison": add_hints(lambda batch: batch, calls),
    }
    app = client_app(**functions, trainer=make_options, attack="label_flip", f=1, mods=[pass_on])
    content = RecordDict({"arrays": ArrayRecord(BoringModel().state_dict()), "config": ConfigRecord({"steps": 1})})
    (reply,) = LocalGrid({2: app}).send_and_receive([Message(content, 2, "train")])
    assert not reply.has_error(), reply.error.reason
    assert calls == {*functions.values(), pass_on}


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")  # Lightning's advice
def test_virtual_workers_call_each_function():
    calls = set()

    def split(batch: Unknown, count: Unknown) -> Unknown:
        calls.add(split)
        return batch.chunk(count)

    poison = add_hints(lambda batch: -batch, calls)
    workers = VirtualWorkers(4, 1, poison=poison, split=split)
    trainer = Trainer(max_steps=1, callbacks=[workers], logger=False, enable_checkpointing=False)
    trainer.fit(BoringModel(), torch.utils.data.DataLoader(torch.randn(8, 32), batch_size=8))
    assert calls == {poison, split}


def test_a_node_of_byzpy_gets_the_inputs_that_it_names():
    class Node(DistributedByzantineNode):
        def byzantine_gradient(self, honest_grads: Unknown) -> Unknown:
            return -honest_grads[0]

    assert Node.byzantine_gradient(None, "x", "y", [2]) == -2


# Workers

SCRIPT = """
from dataclasses import dataclass
from threading import Lock
from typing import ClassVar, Literal, NamedTuple, get_args
import byzflow

LOCK = Lock()  # it cannot be pickled, and no function needs it
type Mode = Literal["low", "high"]
type Tree[T] = list[Tree[T]] | T
type Hidden = list[Unknown]

@dataclass
class Settings:
    scale: Unknown = 2

class Pair(NamedTuple):
    left: Unknown
    right: int

class Box[T: Unknown, **P]:
    def open(self, value: T) -> Unknown:
        return value

@dataclass(frozen=True)
class Scaled(byzflow.CoordinateWise):
    name: ClassVar[str] = "scaled"
    table: ClassVar[Unknown] = None
    mode: Mode = "low"

def count_down(number: Unknown, *, step: Unknown = 1) -> Unknown:
    return 0 if number <= 0 else 1 + count_down(number - step)

def with_aliases[T: Unknown, *Rest](tree: Tree[T], hidden: Hidden, *rest: *Rest) -> int:
    return len(get_args(Mode.__value__))

def with_plain_hints(number: int) -> int: ...

def run():
    results = count_down(3), with_aliases([], []), Settings().scale, Pair(1, 2).right, Box().open(5)
    return *results, Scaled(mode="high").mode, with_plain_hints.__annotations__["number"]
"""
RESULTS = 3, 2, 2, 2, 5, "high", int


def load_script(source):
    script = {"__name__": "__main__"}
    exec(compile(source, "script.py", "exec", dont_inherit=True), script)
    return script


def test_a_script_is_pickled_and_keeps_its_hints():
    script = load_script(SCRIPT)
    assert pickle.loads(pickle_code(script["run"]))() == RESULTS
    assert pickle.loads(pickle_code(script["count_down"])).__annotations__["step"] == "Unknown"
    with pytest.raises(NameError, match="Unknown"):
        _ = script["count_down"].__annotations__


def test_an_alias_of_a_module_stays_itself():
    assert pickle.loads(pickle_code(Literal)) is Literal
    alias = sys.modules["byzflow.topology.topology"].Source
    assert pickle.loads(pickle_code(alias)) is alias


@pytest.mark.slow
def test_a_script_runs_on_a_worker():
    assert run_blocking(run_on_pool("process:", load_script(SCRIPT)["run"])) == RESULTS


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")
def test_a_lazy_import_of_a_script_is_pickled():
    source = "lazy import json\nlazy from math import sqrt\ndef run(): return json.dumps(sqrt(4))"
    assert pickle.loads(pickle_code(load_script(source)["run"]))() == "2.0"
