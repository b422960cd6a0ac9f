"""Checks of RobustDDP that need no second process: arguments, and unsupported strategies, models and optimizers."""

import copy
import sys
from types import SimpleNamespace
from typing import Any

import lightning.pytorch
import pytest
import pytorch_lightning
import torch
from torch import nn

import byzflow_lightning
from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.ddp.checks import check_strategy
from byzflow_lightning.reducer.checks import check_model, check_optimizers


@pytest.mark.parametrize(
    ("operator", "options", "message"),
    [
        ("alie", {"f": 1}, "is (an attack|not an aggregator)"),
        ("nnm", {"f": 1}, "is (an attack|not an aggregator)"),
        ("medain", {}, "did you mean median"),
        ("median", {"max_errors": "many"}, "max_errors.*>= 1.*'many'"),
        (1, {"f": "median"}, "f must.*'median'.*first argument"),
        ("median", {"trust": "nobody"}, "trust.*'shard'.*'gather'"),
        ("layerwise(rule=centered_clipping(tau=1))", {"trust": "gather"}, "cannot remember vectors"),
        ("mean", {"f": 1}, "mean.*f=1.*no effect"),
        ("cs_plus", {"f": 1}, "own vector"),
    ],
)
def test_invalid_arguments_raise_at_construction(operator: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ByzflowError, match=message):
        RobustDDP(operator, **options)


def test_f_alone_selects_the_default_aggregator() -> None:
    assert repr(RobustDDP(f=1)) == repr(RobustDDP())
    assert str(RobustReducer(f=0).aggregator) == "mean"


def test_a_callback_in_the_place_of_the_strategy_is_named() -> None:
    with pytest.raises(ValueError, match=r"strategy=RobustDDP\('monitored_mean.*string"):
        lightning.pytorch.Trainer(strategy=RobustDDP(f=1), logger=False)  # type: ignore[arg-type]


def test_missing_flower_names_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "flwr", None)
    monkeypatch.setitem(sys.modules, "flwr.app", None)
    monkeypatch.delitem(sys.modules, "byzflow_lightning.flower.client", raising=False)
    with pytest.raises(ModuleNotFoundError, match=r"client_app.*pip install 'flwr\[simulation\]'"):
        _ = byzflow_lightning.client_app


def test_it_is_a_callback_of_both_namespaces() -> None:
    callback = RobustDDP("median")
    assert isinstance(callback, lightning.pytorch.Callback)
    assert isinstance(callback, pytorch_lightning.Callback)


@pytest.mark.parametrize("kind", ["SingleDeviceStrategy", "DeepSpeedStrategy", "XLAStrategy"])
def test_other_strategies_are_refused(kind: str) -> None:
    ddp = type("DDPStrategy", (), {"_ddp_comm_hook": None})
    check_strategy(ddp())
    for supported_name in ("FSDPStrategy", "ModelParallelStrategy"):
        check_strategy(type(supported_name, (), {})())
    check_strategy(type("DDPOfMine", (ddp,), {})())
    bases = (ddp,) if kind in ("DeepSpeedStrategy", "XLAStrategy") else ()  # as in Lightning
    with pytest.raises(SpecError, match=f"does not work with {kind}"):
        check_strategy(type(kind, bases, {})())


class ComplexParameterModule(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.phase = nn.Parameter(torch.zeros(2, dtype=torch.complex64))


def make_fake_ddp(**parts: nn.Module) -> Any:
    return SimpleNamespace(module=nn.ModuleDict(parts), parameters_to_ignore=set())


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (make_fake_ddp(table=nn.Embedding(3, 2, sparse=True)), "table gives sparse gradients"),
        (make_fake_ddp(waves=ComplexParameterModule()), "waves.phase is torch.complex64"),
        (SimpleNamespace(**vars(make_fake_ddp()), mixed_precision=object()), "mixed_precision"),
        (SimpleNamespace(**vars(make_fake_ddp()), _delay_all_reduce_params=[1]), "delay_all_reduce"),
        (SimpleNamespace(module=nn.Linear(2, 2), parameters_to_ignore={"bias"}), "bias is ignored by DDP"),
    ],
)
def test_models_that_bypass_the_aggregator_are_refused(wrong: Any, message: str) -> None:
    check_model(make_fake_ddp(fine=nn.BatchNorm1d(3), synced=nn.SyncBatchNorm(3)))
    with pytest.raises(SpecError, match=message):
        check_model(wrong)


def test_optimizers_that_make_replicas_diverge_are_refused() -> None:
    parameters = [nn.Parameter(torch.zeros(2))]
    check_optimizers([torch.optim.AdamW(parameters)])
    with pytest.raises(SpecError, match="LBFGS"):
        check_optimizers([torch.optim.LBFGS(parameters)])


def test_a_reducer_without_a_model_says_so() -> None:
    with pytest.raises(ByzflowError, match="attach"):
        RobustReducer("median").reduce(torch.optim.SGD([nn.Parameter(torch.zeros(2))], lr=0.1))


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("RobustDDP", {}),
        ("RobustReducer", {}),
        ("RankWatch", {}),
        ("VirtualWorkers", {"n": 5, "f": 1}),
        ("AttackedDDP", {"attack": "ipm", "ranks": [0]}),
    ],
)
def test_a_copy_keeps_the_slots_of_a_subclass(name, arguments):
    class Tagged(getattr(byzflow_lightning, name)):
        __slots__ = ("tag",)

    callback = Tagged(**arguments)
    callback.tag = "first fold"
    assert copy.deepcopy(callback).tag == "first fold"
