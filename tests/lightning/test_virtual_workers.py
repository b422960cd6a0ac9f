"""`VirtualWorkers`: parity with ordinary training, attacks, batch splitting, invalid settings and checkpoints."""

import weakref
from collections import namedtuple
from copy import deepcopy
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from byzflow.errors import NotEnoughSenders, SpecError
from byzflow_lightning import VirtualWorkers, batches
from byzflow_lightning.virtual_workers.callback import split_loaders
from byzflow_lightning.virtual_workers.checks import check_training
from tests.lightning.small_models import (
    PACKAGES,
    fit_module,
    make_loader,
    make_module,
    make_network,
    make_samples,
    measure_weight_gap,
    silence_lightning,
)
from tests.tiers import weekly_except


def make_honest_workers(n: int = 4) -> VirtualWorkers:
    return VirtualWorkers(n, aggregator="mean", momentum=0)


def read_momenta(workers: VirtualWorkers) -> dict[str, Tensor]:
    """Return the momenta that a checkpoint would hold: a (workers, ...) tensor for each parameter."""
    (rank,) = workers.state_dict()["ranks"]
    assert rank["momenta"]
    return dict(rank["momenta"])


class TiedWeightsNet(nn.Module):
    """One matrix, used twice."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.first, self.second, self.last = nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3)
        self.second.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.second(self.first(x).tanh()).tanh())  # type: ignore[no-any-return]


class NetWithFrozenAndUnusedLayers(nn.Module):
    """A frozen layer, and one that nothing goes through."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen, self.net, self.unused = nn.Linear(6, 6).requires_grad_(False), make_network(), nn.Linear(2, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.net(self.frozen(x))  # type: ignore[no-any-return]


def make_adam_with_scheduler(parameters: Any) -> Any:
    optimizer = torch.optim.Adam(parameters, lr=0.05)
    return {"optimizer": optimizer, "lr_scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)}


def compute_loss_dict(module: Any, batch: Any, batch_idx: int) -> dict[str, Any]:
    loss = functional.cross_entropy(module.net(batch[0]), batch[1])
    return {"loss": loss, "size": len(batch[1])}


# With no attack, no momentum and the mean


@pytest.mark.medium
@pytest.mark.parametrize("package", weekly_except(PACKAGES, PACKAGES[:1]))
@pytest.mark.parametrize(
    "case",
    [
        {},
        {"trainer": {"accumulate_grad_batches": 2}},  # of five batches, so the last stands alone
        {"trainer": {"gradient_clip_val": 0.1}},
        {"trainer": {"gradient_clip_val": 0.01, "gradient_clip_algorithm": "value"}},
        {"module": {"optimizer": make_adam_with_scheduler}},
        {"module": {"step": compute_loss_dict}},
        {"net": TiedWeightsNet},
        {"net": NetWithFrozenAndUnusedLayers},
        {"trainer": {"precision": "64-true"}},
    ],
    ids=["plain", "accumulation", "clip-norm", "clip-value", "adam-schedule", "mapping", "shared", "spare", "float64"],
)
def test_the_mean_of_workers_is_ordinary_training(package: str, case: dict[str, Any]) -> None:
    initial_net = case.get("net", make_network)()
    start = initial_net.state_dict()
    start = {name: tensor.clone() for name, tensor in start.items()}
    modules = []
    for callbacks in ([make_honest_workers()], []):
        net = case.get("net", make_network)()
        net.load_state_dict(start)
        modules.append(make_module(package, net, **case.get("module", {})))
        fit_module(modules[-1], make_loader(), *callbacks, package=package, **case.get("trainer", {}))
    assert measure_weight_gap(*modules) < 1e-6
    moved = max(float((a.cpu() - start[name]).abs().max()) for name, a in modules[0].net.state_dict().items())
    assert moved > 0.01
    if case.get("net") is NetWithFrozenAndUnusedLayers:
        assert modules[0].net.unused.weight.grad is None
        assert modules[0].net.frozen.weight.grad is None


@pytest.mark.medium
def test_bf16_mixed_rounds_as_ordinary_training_does() -> None:
    modules = []
    for callbacks in ([make_honest_workers(1)], [make_honest_workers(4)], []):
        modules.append(make_module())
        fit_module(modules[-1], make_loader(), *callbacks, precision="bf16-mixed")
    assert measure_weight_gap(modules[0], modules[2]) == 0
    assert 0 < measure_weight_gap(modules[1], modules[2]) < 0.02  # parts of a batch round otherwise
    assert modules[0].net[0].weight.dtype == torch.float32


def make_float16_options(package: str, init_scale: float = 2.0**16) -> dict[str, Any]:
    """16-mixed as on a GPU: Lightning itself takes bf16 on a CPU."""
    with silence_lightning():
        plugins = import_module(f"{package}.plugins")
    scaler = torch.amp.GradScaler("cpu", init_scale=init_scale, growth_interval=1000)
    return {"plugins": [plugins.MixedPrecision("16-mixed", "cpu", scaler=scaler)]}


@pytest.mark.medium
def test_16_mixed_scales_and_skips_as_ordinary_training_does() -> None:
    """From a loss scale that is too large: the first steps are skipped, the scale shrinks, then it trains."""
    modules, scales = [], []
    for callbacks in ([make_honest_workers(1)], []):
        modules.append(make_module())
        trainer = fit_module(modules[-1], make_loader(), *callbacks, **make_float16_options(PACKAGES[0], 2.0**22))
        scales.append(trainer.precision_plugin.scaler.get_scale())
    assert measure_weight_gap(*modules) < 1e-6
    assert measure_weight_gap(modules[0], make_module()) > 0.01
    assert scales[0] == scales[1] < 2.0**22


@pytest.mark.medium
def test_a_nan_from_an_attacker_does_not_stop_training_in_16_mixed() -> None:
    workers = VirtualWorkers(6, 2, "nan", "trimmed_mean")
    module = make_module()
    trainer = fit_module(module, make_loader(), workers, **make_float16_options(PACKAGES[0], 1024.0))
    assert trainer.precision_plugin.scaler.get_scale() == 1024  # no step was skipped
    assert measure_weight_gap(module, make_module()) > 0.01
    assert workers.aggregation is not None
    assert workers.aggregation.rejected == (0, 1)


@pytest.mark.medium
def test_a_model_in_bf16_keeps_momenta_in_float32() -> None:
    workers = VirtualWorkers(4, momentum=0.9)
    module = make_module()
    fit_module(module, make_loader(), workers, precision="bf16-true")
    assert module.net[0].weight.dtype == torch.bfloat16
    assert {rows.dtype for rows in read_momenta(workers).values()} == {torch.float32}


def test_momentum_is_each_workers_own() -> None:
    """By hand: two workers, two steps, m = 0.5 m + 0.5 g."""
    gradients: list[Tensor] = []

    def record_gradient_in_step(module: Any, batch: Any, batch_idx: int) -> Tensor:
        gradients.append(batch[0].mean(0))
        return (module.net(batch[0])).mean()

    net = nn.Linear(6, 1, bias=False)
    start = net.weight.detach().clone()
    module = make_module(net=net, optimizer=lambda p: torch.optim.SGD(p, lr=1.0), step=record_gradient_in_step)
    workers = VirtualWorkers(2, momentum=0.5)
    fit_module(module, make_loader(batch_size=30), workers, max_epochs=1)
    first = [0.5 * gradients[0], 0.5 * gradients[1]]
    second = [0.5 * first[0] + 0.5 * gradients[2], 0.5 * first[1] + 0.5 * gradients[3]]
    moved = (sum(first) + sum(second)) / 2
    torch.testing.assert_close(module.net.weight[0], start[0] - moved)
    torch.testing.assert_close(read_momenta(workers)["net.weight"][:, 0], torch.stack(second))


@pytest.mark.medium
def test_one_graph_is_alive_at_a_time() -> None:
    live_counts: list[int] = []
    activation_refs: list[weakref.ref[Tensor]] = []

    def count_live_graphs_in_step(module: Any, batch: Any, batch_idx: int) -> Tensor:
        live_counts.append(sum(reference() is not None for reference in activation_refs))
        hidden = module.net[0](batch[0])
        activation_refs.append(weakref.ref(hidden))
        return functional.cross_entropy(module.net[2](hidden.tanh()), batch[1])

    fit_module(make_module(step=count_live_graphs_in_step), make_loader(), VirtualWorkers(6, 2, "alie", "median"))
    assert (
        len(live_counts) == 3 * 5 * 4
    )  # two attackers compute nothing: this attack does not look at what they would have
    assert set(live_counts) == {0}


@pytest.mark.medium
def test_the_module_gets_its_training_step_back() -> None:
    module = make_module()
    fit_module(module, make_loader(), make_honest_workers())
    assert "training_step" not in vars(module)
    assert "log" not in vars(module)

    def raise_in_step(module: Any, batch: Any, batch_idx: int) -> Tensor:
        raise ZeroDivisionError

    module = make_module(step=raise_in_step)
    with pytest.raises(ZeroDivisionError):
        fit_module(module, make_loader(), VirtualWorkers(4, 1, "sign_flip", poison=lambda batch: batch))
    assert "training_step" not in vars(module)
    assert "log" not in vars(module)


# Attackers


@pytest.mark.medium
def test_rejected_workers_are_named_and_logged() -> None:
    workers = VirtualWorkers(7, 2, "nan", "trimmed_mean")
    module = make_module()
    trainer = fit_module(module, make_loader(), workers, log_every_n_steps=1)
    assert workers.aggregation is not None
    assert workers.aggregation.rejected == (0, 1)
    assert all(bool(torch.isfinite(tensor).all()) for tensor in module.parameters())
    assert trainer.progress_bar_metrics["rejected"] == 2
    assert trainer.progress_bar_metrics["byzantine_weight"] == 0
    logged = {name: float(tensor) for name, tensor in trainer.logged_metrics.items()}
    assert sum(logged[f"virtual_workers/weight/{i}"] for i in range(7)) == pytest.approx(1)
    assert logged["virtual_workers/aggregation_ms"] > 0


def test_an_honest_worker_whose_gradient_breaks_is_left_out_and_keeps_its_momentum() -> None:
    workers = VirtualWorkers(4, 1, None, "trimmed_mean", 0.9)
    calls = 0
    momenta_before: dict[str, Tensor] = {}

    def compute_loss_with_late_failures(module: Any, batch: Any, batch_idx: int) -> Tensor | None:
        nonlocal calls
        calls += 1
        if calls == 17:  # the last step begins
            momenta_before.update(deepcopy(read_momenta(workers)))
        loss = functional.cross_entropy(module.net(batch[0]), batch[1])
        return {19: loss * torch.nan, 20: None}.get(calls, loss)  # the third and the fourth of the last step

    module = make_module(step=compute_loss_with_late_failures)
    x, y = make_samples()
    fit_module(module, torch.utils.data.DataLoader(list(zip(x, y, strict=True)), 12), workers, max_epochs=1)
    assert workers.aggregation is not None
    assert workers.aggregation.rejected == (2, 3)
    assert calls == 20
    for name, rows in read_momenta(workers).items():
        is_kept = [torch.equal(row, before) for row, before in zip(rows, momenta_before[name], strict=True)]
        assert is_kept == [False, False, True, True]
    assert all(bool(torch.isfinite(tensor).all()) for tensor in module.parameters())


def test_a_step_that_every_worker_skips_is_skipped() -> None:
    module = make_module(step=lambda module, batch, batch_idx: None)
    before = module.net[0].weight.clone()
    fit_module(module, make_loader(), make_honest_workers())
    assert torch.equal(module.net[0].weight, before)


@pytest.mark.medium
def test_poisoned_forwards_leave_nothing_behind_but_their_gradient() -> None:
    """BatchNorm's statistics, and the logged loss, are those of the honest workers."""
    modules, trainers = [], []
    for poison in (lambda batch: (batch[0] * 1e4, 2 - batch[1]), lambda batch: (batch[0] * 0, batch[1])):
        net = nn.Sequential(nn.BatchNorm1d(6), make_network())
        modules.append(make_module(net=net, optimizer=lambda p: torch.optim.SGD(p, lr=0.0)))
        trainers.append(fit_module(modules[-1], make_loader(), VirtualWorkers(4, 1, None, "median", poison=poison)))
    assert measure_weight_gap(*modules) == 0
    assert int(modules[0].net[0].num_batches_tracked) == 3 * 5 * 3
    assert torch.equal(trainers[0].callback_metrics["loss"], trainers[1].callback_metrics["loss"])


@pytest.mark.medium
def test_poison_without_an_attack_moves_the_mean_and_not_the_median() -> None:
    def scale_inputs(batch: Any) -> Any:
        return batch[0] * 1e3, batch[1]

    modules = {}
    for rule in ("mean", "median"):
        modules[rule] = make_module(net=nn.Linear(6, 3))
        fit_module(modules[rule], make_loader(), VirtualWorkers(4, 1, aggregator=rule, momentum=0, poison=scale_inputs))
    size = {rule: float(module.net.weight.detach().abs().max()) for rule, module in modules.items()}
    assert size["mean"] > 10 * size["median"]


@pytest.mark.medium
@pytest.mark.parametrize("attack", ["sign_flip(knowledge=own)", "model_replacement", "sampled(attack=ipm)"])
def test_attacks_that_start_from_the_attackers_own_rows(attack: str) -> None:
    workers = VirtualWorkers(6, 2, attack, "nnm | median")
    fit_module(make_module(), make_loader(), workers)
    assert workers.computing == range(6)
    assert workers.aggregation is not None
    assert workers.aggregation.rejected == ()


@pytest.mark.medium
@pytest.mark.parametrize(("f", "attack"), [(0, "ipm"), (2, None)])
def test_all_workers_are_honest_without_attackers_or_without_an_attack(f: int, attack: str | None) -> None:
    modules = [make_module(), make_module()]
    workers = VirtualWorkers(6, f, attack, "mean", momentum=0)
    trainer = fit_module(modules[0], make_loader(), workers, log_every_n_steps=1)
    fit_module(modules[1], make_loader())
    assert measure_weight_gap(*modules) < 1e-6
    assert trainer.progress_bar_metrics["byzantine_weight"] == 0


@pytest.mark.medium
def test_unfrozen_layers_begin_with_no_momentum() -> None:
    class UnfreezingCallback(type(make_honest_workers()).__mro__[1]):  # type: ignore[misc]
        def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
            if trainer.current_epoch == 1:
                pl_module.net[0].requires_grad_(True)

    module = make_module()
    module.net[0].requires_grad_(False)
    before = module.net[0].weight.clone()
    workers = VirtualWorkers(6, 1, "gaussian", "centered_clipping(tau=1)", 0.9)
    fit_module(module, make_loader(), UnfreezingCallback(), workers)
    assert set(read_momenta(workers)) == {"net.0.weight", "net.0.bias", "net.2.weight", "net.2.bias"}
    assert not torch.equal(module.net[0].weight, before)


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack",
    [
        "opt_alie",
        "opt_ipm",
        "dyn_opt",
        "hidden_vulnerability",
        "fang_krum",
        "rop",
        "mimic_adaptive",
        "covert_push",
        "covert_push(arrays=small, target=1)",
    ],
)
def test_an_attack_gets_all_that_it_declares(attack: str) -> None:
    """Such as the aggregator that it is fitted to; an attack that stayed away would make the mean look robust."""
    modules = [make_module(), make_module()]
    fit_module(modules[0], make_loader(), VirtualWorkers(6, 1, attack, "trimmed_mean"))
    fit_module(modules[1], make_loader(), VirtualWorkers(6, 1, None, "trimmed_mean"))
    assert measure_weight_gap(*modules) > 1e-4


@pytest.mark.parametrize("attack", ["one_answer(target=2)", "small_arrays"])
def test_an_attack_that_needs_the_model_sends_a_gradient(attack: str) -> None:
    """The mean of two workers shows the attacker's vector, because the honest one is known."""
    module, start = make_module(), make_module()
    x, y = next(iter(make_loader()))
    workers = VirtualWorkers(2, 1, attack, "mean", momentum=0)
    fit_module(module, torch.utils.data.DataLoader(list(zip(x, y, strict=True)), len(y)), workers, max_epochs=1)
    parameters = list(start.parameters())
    (own_x, honest_x), (own_y, honest_y) = x.chunk(2), y.chunk(2)

    def compute_gradient(inputs: Tensor, labels: Tensor) -> Tensor:
        gradients = torch.autograd.grad(functional.cross_entropy(start.net(inputs), labels), parameters)
        return nn.utils.parameters_to_vector(gradients)

    direction = nn.utils.parameters_to_vector(parameters).detach()
    if attack != "small_arrays":
        direction = compute_gradient(own_x, torch.full_like(own_y, 2))
    assert workers.aggregation is not None
    sent = 2 * nn.utils.parameters_to_vector(workers.aggregation.value.values()) - compute_gradient(honest_x, honest_y)
    torch.testing.assert_close(sent, direction * compute_gradient(own_x, own_y).norm() / direction.norm())


def test_one_answer_refuses_a_module_without_classes() -> None:
    module = make_module(step=lambda module, batch, index: module.net(batch[0]).square().mean())
    with pytest.raises(SpecError, match="no cross-entropy"):
        fit_module(module, make_loader(), VirtualWorkers(4, 1, "one_answer"))


def test_what_cannot_run_is_an_error_before_training() -> None:
    with pytest.raises(SpecError, match=r"fltrust.* does not run: .*needs 'server'"):
        VirtualWorkers(6, 1, "alie", "fltrust")
    with pytest.raises(SpecError, match="own vector"):
        VirtualWorkers(6, 1, "alie", "cs_plus")


def test_f_alone_gives_the_default_aggregator() -> None:
    assert repr(VirtualWorkers(6, 2, "alie")) == (
        "VirtualWorkers(n=6, f=2, attack='alie(f=2)', aggregator="
        "'monitored_mean(f=2, detect_bias=true, discount_repeats=true)')"
    )
    assert [VirtualWorkers(n).f for n in (2, 6)] == [0, 1]
    assert str(VirtualWorkers(6, 0).aggregator) == "mean"


@pytest.mark.parametrize(("reduction", "expected"), [("mean", 2.5), ("max", 4.0), ("sum", 10.0)])
def test_a_step_logs_the_mean_over_honest_workers(reduction: str, expected: float) -> None:
    numbers = iter([9.0, 1.0, 2.0, 3.0, 4.0])  # of the Byzantine worker first

    def log_number_in_step(module: Any, batch: Any, batch_idx: int) -> Tensor:
        module.log("number", next(numbers), on_step=True, on_epoch=False, reduce_fx=reduction)
        return functional.cross_entropy(module.net(batch[0]), batch[1])

    workers = VirtualWorkers(5, 1, None, "median", poison=lambda batch: batch)
    trainer = fit_module(make_module(step=log_number_in_step), make_loader(), workers, max_steps=1)
    assert trainer.callback_metrics["number"] == expected


# Batches


@dataclass
class Sample:
    x: Tensor
    texts: list[str]


Pair = namedtuple("Pair", "x y")


def test_batches_of_every_kind_are_cut() -> None:
    x = torch.arange(10)
    batch = {
        "x": x,
        "pair": Pair(x, np.arange(10)),
        "sample": Sample(x, [str(i) for i in range(10)]),
        "list": [x, (x, torch.tensor(3.0))],
        "rate": 0.5,
    }
    parts = batches.split(batch, 3)
    assert [part["x"].tolist() for part in parts] == [[0, 1, 2], [3, 4, 5], [6, 7, 8, 9]]
    assert parts[1]["sample"].texts == ["3", "4", "5"]
    assert isinstance(parts[1]["pair"], Pair)
    assert parts[2]["pair"].y.tolist() == [6, 7, 8, 9]
    assert parts[0]["list"][1][1] == 3
    assert parts[0]["rate"] == 0.5
    assert batch["x"] is x
    assert parts[0]["x"].data_ptr() == x.data_ptr()


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (torch.ones(3), r"3 samples.*n=4"),
        ([torch.ones(8), torch.ones(9)], r"first dimensions \[8, 9\]: pass split="),
        ([1.0], r"with no tensor"),
        ([torch.ones(8), {1}], r"a set.*split="),
    ],
)
def test_a_batch_that_cannot_be_split_raises(batch: Any, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        batches.split(batch, 4)


@pytest.mark.medium
def test_a_last_batch_that_is_too_small_goes_to_all_workers() -> None:
    modules = [make_module(), make_module()]
    fit_module(modules[0], make_loader(batch_size=29), VirtualWorkers(29))
    fit_module(modules[1], make_loader(batch_size=29))
    assert measure_weight_gap(*modules) < 1e-5
    with pytest.raises(SpecError, match=r"3 samples.*n=4.*batch_size"):
        fit_module(make_module(step=lambda *_: pytest.fail("it trained")), make_loader(batch_size=3), VirtualWorkers(4))


@pytest.mark.medium
def test_a_loader_for_each_worker() -> None:
    """The same as cutting the batches that the loaders' samples make up."""
    modules = [make_module(), make_module()]
    joint_loader = make_loader(batch_size=12)
    order = torch.arange(60).view(5, 3, 4).transpose(0, 1).reshape(3, -1)  # each worker's samples
    x, y = make_samples()
    worker_loaders = [torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x[i], y[i]), 4) for i in order]
    fit_module(modules[0], joint_loader, VirtualWorkers(3, momentum=0.5))
    fit_module(modules[1], worker_loaders, VirtualWorkers(3, momentum=0.5, split=split_loaders))
    assert measure_weight_gap(*modules) == 0
    assert VirtualWorkers(3, 1).aggregator.exchangeable
    assert not VirtualWorkers(3, 1, split=split_loaders).aggregator.exchangeable
    with pytest.raises(SpecError, match=r"a batch.*n=4.*got 3"):
        fit_module(make_module(), worker_loaders, VirtualWorkers(4, split=split_loaders))


# Refusals


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"n": 4, "f": 4}, "0 <= f < n, got n=4, f=4"),
        ({"n": 4, "attack": "ipm"}, "an attack.*set f"),
        ({"n": "4"}, "n must.*int.*'4'"),
        ({"n": 4, "f": "1"}, "f must.*int.*'1'"),
        ({"n": 4, "momentum": 1.0}, "momentum.*below 1.*got 1.0"),
        ({"n": 4, "f": 1, "aggregator": "nnm"}, "not an aggregator"),
        ({"n": 4, "aggregator": "ipm"}, "needs f|an attack"),
        ({"n": 4, "f": 1, "attack": "median"}, r"median is not an attack"),
        ({"n": 4, "f": 1, "attack": "ipm(f=2)"}, "f=2 attackers.* f=1"),
    ],
)
def test_arguments_out_of_range(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        VirtualWorkers(**arguments)


def test_a_rule_that_needs_more_workers() -> None:
    with pytest.raises(NotEnoughSenders, match="krum"):
        VirtualWorkers(6, 2, "ipm", "krum")


def test_training_that_would_be_wrong_is_refused_before_it_starts() -> None:
    manual = make_module(step=lambda module, batch, batch_idx: pytest.fail("it trained"))
    manual.automatic_optimization = False
    with pytest.raises(SpecError, match="automatic optimization"):
        fit_module(manual, make_loader(), make_honest_workers())
    line_search = make_module(
        optimizer=torch.optim.LBFGS, step=lambda module, batch, batch_idx: pytest.fail("it trained")
    )
    with pytest.raises(SpecError, match="LBFGS"):
        fit_module(line_search, make_loader(), make_honest_workers())
    with silence_lightning():
        from lightning.pytorch.strategies import FSDPStrategy

        trainer = SimpleNamespace(optimizers=[], strategy=FSDPStrategy(cpu_offload=True))
    with pytest.raises(SpecError, match="FSDPStrategy: use one device, or"):
        check_training(trainer, make_module())


def test_an_optimizer_that_calls_its_closure_twice_is_refused() -> None:
    class SGDWithTwoClosureCalls(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            closure()
            return super().step(closure)

    module = make_module(optimizer=lambda p: SGDWithTwoClosureCalls(p, lr=0.1))
    with pytest.raises(SpecError, match="calls its closure again"):
        fit_module(module, make_loader(), make_honest_workers())


def test_a_mapping_without_a_loss() -> None:
    with pytest.raises(SpecError, match="without 'loss': it has error"):
        fit_module(
            make_module(step=lambda module, batch, batch_idx: {"error": torch.ones(())}),
            make_loader(),
            make_honest_workers(),
        )


# Checkpoints


@pytest.mark.slow
@pytest.mark.parametrize("package", weekly_except(PACKAGES, PACKAGES[:1]))
@pytest.mark.parametrize(
    ("rule", "attack"),
    [
        ("trimmed_mean", "gaussian"),
        ("centered_clipping(tau=1)", "mimic_adaptive(warmup=4)"),
        ("momentum | bucketing | krum", "alie(z=1.5)"),
    ],
)
def test_a_resumed_run_is_the_same_bit_by_bit(package: str, rule: str, attack: str, tmp_path: Path) -> None:
    def fit_under_attack(epochs: int, ckpt_path: Path | None = None) -> tuple[Any, Any, VirtualWorkers]:
        module = make_module(package, optimizer=lambda p: torch.optim.Adam(p, lr=0.05))
        workers = VirtualWorkers(12, 1, attack, rule, momentum=0.9)
        return (
            module,
            fit_module(module, make_loader(), workers, package=package, max_epochs=epochs, ckpt_path=ckpt_path),
            workers,
        )

    uninterrupted, _, workers = fit_under_attack(4)
    _, trainer, _ = fit_under_attack(2)
    with silence_lightning():
        trainer.save_checkpoint(tmp_path / "half.ckpt")
    torch.load(tmp_path / "half.ckpt", weights_only=True)
    resumed, _, resumed_workers = fit_under_attack(4, tmp_path / "half.ckpt")
    assert measure_weight_gap(uninterrupted, resumed) == 0
    torch.testing.assert_close(read_momenta(resumed_workers), read_momenta(workers), rtol=0, atol=0)
    fresh, _, _ = fit_under_attack(2)
    assert measure_weight_gap(uninterrupted, fresh) > 0


@pytest.mark.medium
def test_a_checkpoint_of_another_set_up_is_refused(tmp_path: Path) -> None:
    trainer = fit_module(make_module(), make_loader(), VirtualWorkers(4, 1, "gaussian", "median", 0.9), max_epochs=1)
    with silence_lightning():
        trainer.save_checkpoint(tmp_path / "a.ckpt")
    for workers, message in (
        (VirtualWorkers(3, 1, "gaussian", "median"), r"n=4, momentum=0.9.*n=3"),
        (VirtualWorkers(4, 1, "gaussian", "median", momentum=0), r"momentum=0.9 on 1 ranks.*momentum=0 on 1"),
        (VirtualWorkers(4, 1, "ipm", "median"), r"round.*attack ipm"),
        (VirtualWorkers(4, 1, "gaussian(knowledge=own)", "median"), r"momenta.*another attack"),
    ):
        with pytest.raises(SpecError, match=message):
            fit_module(make_module(), make_loader(), workers, ckpt_path=tmp_path / "a.ckpt")


@pytest.mark.medium
def test_a_second_fit_begins_anew() -> None:
    workers, modules = VirtualWorkers(6, 1, "gaussian", "median"), [make_module(), make_module()]
    for module in modules:
        fit_module(module, make_loader(), workers)
    assert measure_weight_gap(*modules) == 0


@pytest.mark.medium
def test_by_default_healthy_workers_train_as_one_batch_does() -> None:
    plain, simulated = make_module(), make_module()
    fit_module(plain, make_loader())
    fit_module(simulated, make_loader(), VirtualWorkers(3, 1))
    torch.testing.assert_close(simulated.state_dict(), plain.state_dict())


@pytest.mark.medium
def test_a_resumed_run_keeps_the_momentum_of_its_checkpoint(tmp_path: Path) -> None:
    unbroken, resumed = make_module(), make_module()
    fit_module(unbroken, make_loader(), VirtualWorkers(3, 1, momentum=0.9), max_epochs=2)
    trainer = fit_module(make_module(), make_loader(), VirtualWorkers(3, 1, momentum=0.9), max_epochs=1)
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    fit_module(resumed, make_loader(), VirtualWorkers(3, 1), max_epochs=2, ckpt_path=tmp_path / "last.ckpt")
    torch.testing.assert_close(resumed.state_dict(), unbroken.state_dict(), rtol=0, atol=0)
