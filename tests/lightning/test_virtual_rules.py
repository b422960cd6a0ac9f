"""`direction_filter` and `loss_selection` in VirtualWorkers, and their refusal where ranks or peers cannot run them."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

import byzflow
from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning import GossipTraining, RobustDDP, VirtualWorkers
from tests.lightning.small_models import (
    fit_module,
    make_loader,
    make_module,
    make_network,
    make_samples,
    measure_weight_gap,
    silence_lightning,
)

X, Y = make_samples()
FILTER_SPEC = "arc | direction_filter | caf"


def compute_clean_loss(module: Any) -> Tensor:
    return functional.cross_entropy(module.net(X), Y)


@pytest.mark.medium
def test_loss_selection_takes_the_step_of_a_plain_call() -> None:
    net, module = make_network(), make_module()
    start = {name: parameter.detach() for name, parameter in net.named_parameters()}

    def compute_loss(weights: dict[str, Tensor], x: Tensor = X, y: Tensor = Y) -> Tensor:
        return functional.cross_entropy(torch.func.functional_call(net, weights, x), y)

    def take_step(gradient: dict[str, Tensor]) -> dict[str, Tensor]:
        return {name: start[name] - 0.3 * gradient[name] for name in start}

    honest = [torch.func.grad(compute_loss)(start, x, y) for x, y in zip(X.chunk(5)[2:], Y.chunk(5)[2:], strict=True)]
    rows = [*byzflow.attack("ipm(tau=2)", honest, f=2), *honest]
    expected = byzflow.parse("loss_selection").explain(rows, server_loss=lambda row: compute_loss(take_step(row)))
    workers = VirtualWorkers(5, 2, "ipm(tau=2)", "loss_selection", momentum=0, server_loss=compute_clean_loss)
    trainer = fit_module(module, make_loader(60), workers, max_epochs=1, log_every_n_steps=1)
    torch.testing.assert_close(dict(module.net.state_dict()), take_step(expected.value))
    torch.testing.assert_close(workers.aggregation.weights, expected.weights)
    assert trainer.callback_metrics["byzantine_weight"] == 0


@pytest.mark.medium
def test_server_loss_leaves_no_trace_in_the_module() -> None:
    def compute_loss(module: Any) -> float:
        assert not module.net[2].training
        module.net.train()(X)  # changes BatchNorm's statistics, and draws random numbers
        module.net.eval()
        module.log("from_server", 1.0)
        return 1.0  # of equal losses, the mean of all wins

    modules = []
    for options in ({"aggregator": "mean"}, {"aggregator": "loss_selection(clip=1e6)", "server_loss": compute_loss}):
        torch.manual_seed(0)
        modules.append(make_module(net=nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3), nn.Dropout(0.2))))
        trainer = fit_module(modules[-1], make_loader(30), VirtualWorkers(3, **options), max_epochs=1)
    assert measure_weight_gap(*modules) < 1e-6
    assert "from_server" not in trainer.callback_metrics


@pytest.mark.medium
def test_direction_filter_drops_the_worker_with_a_trigger() -> None:
    def add_trigger(batch: Any) -> Any:
        return batch[0].index_fill(1, torch.tensor([6]), 3.0), torch.zeros_like(batch[1])

    torch.manual_seed(0)
    data, weights = DataLoader([*zip(functional.pad(X, (0, 1)), Y, strict=True)], batch_size=60), {}
    for aggregator in ("mean", "direction_filter | mean"):
        workers = VirtualWorkers(5, 1, aggregator=aggregator, poison=add_trigger)
        trainer = fit_module(make_module(net=nn.Linear(7, 3)), data, workers, log_every_n_steps=1)
        weights[aggregator] = float(trainer.callback_metrics["byzantine_weight"])
    assert weights == pytest.approx({"mean": 0.2, "direction_filter | mean": 0})
    assert workers.aggregation.state["drop_counts"][0] == 3


@pytest.mark.parametrize("aggregator", [FILTER_SPEC, "direction_filter | loss_selection"])
@pytest.mark.slow
def test_a_resumed_run_is_the_same_although_a_worker_is_rejected(aggregator: str, tmp_path: Path) -> None:
    def fit_with_rejected_worker(epochs: int, path: Path | None = None) -> tuple[Any, Any, VirtualWorkers]:
        module = make_module(optimizer=lambda parameters: torch.optim.Adam(parameters, lr=0.05))

        def break_early_batches(batch: Any) -> Any:
            return batch[0] * (torch.nan if module.global_step < 3 else 1), batch[1]

        loss = compute_clean_loss if "loss" in aggregator else None
        workers = VirtualWorkers(5, 1, aggregator=aggregator, poison=break_early_batches, server_loss=loss)
        return module, fit_module(module, make_loader(30), workers, max_epochs=epochs, ckpt_path=path), workers

    uninterrupted, _, workers = fit_with_rejected_worker(2)
    half, trainer, _ = fit_with_rejected_worker(1)
    with silence_lightning():
        trainer.save_checkpoint(tmp_path / "half.ckpt")
    torch.load(tmp_path / "half.ckpt", weights_only=True)
    resumed, _, resumed_workers = fit_with_rejected_worker(2, tmp_path / "half.ckpt")
    assert measure_weight_gap(uninterrupted, resumed) == 0 < measure_weight_gap(uninterrupted, half)
    torch.testing.assert_close(resumed_workers.aggregation.state, workers.aggregation.state, rtol=0, atol=0)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"aggregator": "loss_selection"}, "pass server_loss="),
        ({"aggregator": "median", "server_loss": compute_clean_loss}, "remove server_loss"),
        ({"aggregator": "loss_selection", "server_loss": lambda module: torch.nan}, "server_loss is NaN"),
        ({"aggregator": "loss_selection", "server_loss": lambda module: X}, "server_loss must return one number"),
        ({"aggregator": FILTER_SPEC}, "direction_filter needs weight matrices"),
    ],
)
def test_mistakes_end_the_run_before_its_first_step(options: dict[str, Any], message: str) -> None:
    module = make_module(net=nn.LayerNorm(6), step=lambda *_: pytest.fail("the module trained"))
    with pytest.raises(ByzflowError, match=message):
        fit_module(module, make_loader(), VirtualWorkers(4, 1, **options))
    assert torch.equal(module.net.weight, torch.ones(6))


@pytest.mark.parametrize(("aggregator", "message"), [(FILTER_SPEC, "matrices"), ("loss_selection", "server")])
def test_ranks_and_peers_refuse_both_rules(aggregator: str, message: str) -> None:
    for trust in ("shard", "gather"):
        with pytest.raises(SpecError, match=message):
            RobustDDP(aggregator, f=1, trust=trust)
    with pytest.raises(ByzflowError, match=message):
        GossipTraining(make_module(), 4 * [make_loader()], "full", aggregator, f=1)


@pytest.mark.medium
@pytest.mark.parametrize("trainer", [None, {}])
def test_peers_give_their_layers_to_layerwise(trainer: Any) -> None:
    loaders, models = [[pair] for pair in zip(X.chunk(5), Y.chunk(5), strict=True)], []
    for ((x, y),) in loaders:
        functional.cross_entropy((net := make_network())(x), y).backward()
        models.append(
            {f"net.{name}": weights.detach() - 0.3 * weights.grad for name, weights in net.named_parameters()}
        )
    peers = GossipTraining(make_module(), loaders, "full", "layerwise(rule=caf)", f=1, trainer=trainer)
    with silence_lightning():
        peers.train(1)
    torch.testing.assert_close(peers[0].trained(), byzflow.aggregate("layerwise(rule=caf)", models, f=1))
