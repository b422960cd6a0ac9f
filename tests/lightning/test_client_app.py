"""A LightningModule and a DataModule as a Flower client: the same training as by hand, and nothing left behind."""

import random
import re
import warnings
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from byzflow.errors import SpecError
from tests.lightning.flower_clients import (
    ArrayRecord,
    Context,
    FedAvg,
    LocalGrid,
    Robust,
    client_app,
    make_datamodule,
    make_validating_module,
    read_reply_weights,
    reveal_partition,
    send_arrays,
)
from tests.lightning.small_models import PACKAGES, make_module, make_network, make_samples
from tests.tiers import weekly_case


@pytest.fixture
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.medium
@pytest.mark.parametrize(
    ("package", "trainer"),
    [*((package, {"max_epochs": 2}) for package in PACKAGES), (PACKAGES[0], lambda context: {"max_epochs": 2})],
)
def test_it_trains_as_a_loop_by_hand_and_leaves_nothing_behind(
    package: str,
    trainer: Any,
    working_folder: Path,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = client_app(
        module=lambda context: make_validating_module(package),
        datamodule=lambda context: make_datamodule(0, package),
        trainer=trainer,
    )
    start = make_validating_module(package)
    capfd.readouterr()
    reply = send_arrays(app, start.state_dict())  # warnings are errors here
    assert capfd.readouterr() == ("", "")
    assert not caplog.records
    assert list(working_folder.iterdir()) == []

    optimizer = torch.optim.SGD(start.parameters(), lr=0.3)
    for _ in range(2):
        for x, y in make_datamodule().train_dataloader():
            loss = functional.cross_entropy(start.net(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    for name, value in read_reply_weights(reply).items():
        assert torch.equal(value, start.state_dict()[name])
    metrics = dict(reply.content.metric_records["metrics"])
    assert metrics.pop("num-examples") == 20
    assert metrics == {"loss": pytest.approx(loss.item())}


def test_it_evaluates_without_training(working_folder: Path) -> None:
    app = client_app(module=lambda context: make_validating_module(), datamodule=lambda context: make_datamodule())
    start = make_validating_module()
    reply = send_arrays(app, start.state_dict(), "evaluate")
    assert not reply.has_error(), reply.error
    metrics = dict(reply.content.metric_records["metrics"])
    x, y = make_samples()
    expected = functional.cross_entropy(start.net(x[::3]), y[::3]).item()
    assert metrics == {"val-loss": pytest.approx(expected), "num-examples": 20}
    assert not reply.content.array_records


@pytest.mark.medium
def test_keep_optimizer_carries_state_between_rounds() -> None:
    start = make_validating_module().state_dict()
    final_weights = {}
    for keep in (False, True):
        app = client_app(
            module=lambda context: make_validating_module(adam=True),
            datamodule=lambda context: make_datamodule(),
            keep_optimizer=keep,
        )
        grid = LocalGrid({1: app})
        final_weights[keep] = read_reply_weights(
            send_arrays(grid, read_reply_weights(send_arrays(grid, start, server_round=1)), server_round=2)
        )
    two_epoch_app = client_app(
        module=lambda context: make_validating_module(adam=True),
        datamodule=lambda context: make_datamodule(),
        trainer={"max_epochs": 2},
    )
    expected = read_reply_weights(send_arrays(two_epoch_app, start))
    assert all(torch.equal(value, expected[name]) for name, value in final_weights[True].items())
    assert any(not torch.equal(value, expected[name]) for name, value in final_weights[False].items())


@pytest.mark.medium
def test_keep_optimizer_rejects_lists_in_the_state() -> None:
    module = make_module(optimizer=torch.optim.LBFGS)
    app = client_app(module=lambda context: module, datamodule=lambda context: make_datamodule(), keep_optimizer=True)
    reply = send_arrays(app, module.state_dict())
    assert re.search(r"keep_optimizer.*tensors and numbers", reply.error.reason)


@pytest.mark.medium
def test_deltas_are_what_training_changed() -> None:
    start = make_validating_module(net=nn.Sequential(nn.BatchNorm1d(6), make_network())).state_dict()

    def train_batch_norm_client(**options: Any) -> dict[str, Tensor]:
        return read_reply_weights(
            send_arrays(
                client_app(
                    module=lambda context: make_validating_module(net=nn.Sequential(nn.BatchNorm1d(6), make_network())),
                    datamodule=lambda context: make_datamodule(),
                    **options,
                ),
                start,
            )
        )

    plain, deltas = train_batch_norm_client(), train_batch_norm_client(deltas=True)
    torch.testing.assert_close(deltas["net.1.0.weight"], plain["net.1.0.weight"] - start["net.1.0.weight"])
    assert deltas["net.0.num_batches_tracked"] == plain["net.0.num_batches_tracked"] == 3
    malicious = train_batch_norm_client(
        deltas=True, attack="sign_flip", f=1
    )  # the lie is about the update, whichever way it is sent
    torch.testing.assert_close(malicious["net.1.0.weight"], -deltas["net.1.0.weight"])


@pytest.mark.medium
def test_buffers_go_by_policy() -> None:
    def make_batch_norm_module(context: Context) -> Any:
        return make_validating_module(net=nn.Sequential(nn.BatchNorm1d(6), make_network()))

    start = make_batch_norm_module(None).state_dict()  # type: ignore[arg-type]
    mean, count = "net.0.running_mean", "net.0.num_batches_tracked"
    replies = {}
    for policy in ("send", "received", "local"):
        grid = LocalGrid(
            {1: client_app(module=make_batch_norm_module, datamodule=lambda context: make_datamodule(), buffers=policy)}
        )  # type: ignore[arg-type]
        send_arrays(grid, start)
        replies[policy] = read_reply_weights(send_arrays(grid, start)), grid.contexts[1].state
    assert not torch.equal(replies["send"][0][mean], start[mean])
    for policy in ("received", "local"):
        assert torch.equal(replies[policy][0][mean], start[mean])
        assert replies[policy][0][count] == 0
    local_buffers = replies["local"][1].array_records["byzflow-buffers"].to_torch_state_dict()
    assert local_buffers[count] == 6  # two rounds of three batches
    assert set(local_buffers) == {mean, count, "net.0.running_var"}
    assert not replies["received"][1].array_records


@pytest.mark.medium
def test_random_numbers_depend_on_seed_round_and_partition_alone() -> None:
    def train_with_seed(seed: int | None, server_round: int = 1) -> Tensor:
        app = client_app(
            module=lambda context: make_validating_module(),
            datamodule=lambda context: make_datamodule(shuffle=True),
            seed=seed,
        )
        return read_reply_weights(send_arrays(app, start, server_round=server_round))["net.0.weight"]

    start = make_validating_module().state_dict()
    before = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].tolist()  # type: ignore[index,union-attr]
    first = train_with_seed(0)
    assert torch.equal(torch.get_rng_state(), before[0])
    assert (random.getstate(), np.random.get_state()[1].tolist()) == before[1:]  # type: ignore[index,union-attr]
    torch.manual_seed(99)
    assert torch.equal(train_with_seed(0), first)
    assert not torch.equal(train_with_seed(1), first)
    assert not torch.equal(train_with_seed(0, server_round=2), first)
    assert not torch.equal(train_with_seed(None), train_with_seed(None))


def flip_labels(batch: Any) -> Any:
    return batch[0], 2 - batch[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "poison"),
    [
        weekly_case("sign_flip(scale=30)", None),
        pytest.param("label-flip", flip_labels, id="label-flip-flipped"),
        ("nan", None),
    ],
)
def test_malicious_clients_in_a_robust_round(attack: str, poison: Any) -> None:
    app = client_app(
        module=lambda context: make_validating_module(),
        datamodule=lambda context: make_datamodule(int(context.node_config["partition-id"]) % 3),
        attack=attack,
        f="f",
        poison=poison,
        mods=[reveal_partition],
    )
    grid = LocalGrid(dict.fromkeys(range(1, 8), app), run_config={"f": 2})
    strategy = Robust(FedAvg(), "nnm | trimmed_mean", f=2)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        result = strategy.start(
            grid=grid, initial_arrays=ArrayRecord(make_validating_module().state_dict()), num_rounds=6
        )
    net = make_validating_module()
    net.load_state_dict(result.arrays.to_torch_state_dict())
    x, y = make_samples()
    assert (net.net(x).argmax(1) == y).float().mean() > 0.8
    assert {rejection.node_id for rejection in strategy.audit[-1].rejected} == ({1, 2} if attack == "nan" else set())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"buffers": "mine"}, "'send'.*got 'mine'"),
        ({"attack": "sign_flop"}, "did you mean"),
        ({"attack": "label_flip"}, "label_flip needs client_app"),
    ],
)
def test_invalid_options_raise(options: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        client_app(module=lambda context: None, datamodule=lambda context: None, **options)


def test_a_plain_torch_module_is_rejected() -> None:
    app = client_app(module=lambda context: make_network(), datamodule=lambda context: make_datamodule())
    assert "LightningModule, got Sequential" in send_arrays(app, make_network().state_dict()).error.reason


@pytest.mark.medium
def test_virtual_workers_inside_a_client() -> None:
    """A client may itself be a simulation; its Trainer's callbacks are copies, so rounds do not meet."""
    from byzflow_lightning import VirtualWorkers

    workers = VirtualWorkers(4, 1, "sign_flip", "median", momentum=0)
    app = client_app(
        module=lambda context: make_validating_module(),
        datamodule=lambda context: make_datamodule(),
        trainer={"callbacks": [workers]},
    )
    first = read_reply_weights(send_arrays(app, make_validating_module().state_dict()))
    assert torch.equal(
        read_reply_weights(send_arrays(app, make_validating_module().state_dict()))["net.0.weight"],
        first["net.0.weight"],
    )
    assert workers.aggregation is None


@pytest.mark.parametrize("options", [{}, {"accelerator": "auto"}, {"devices": "auto", "strategy": "auto"}])
def test_a_client_takes_one_of_several_devices(monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]) -> None:
    lightning, counts = import_module(PACKAGES[0]), []
    monkeypatch.setattr(lightning.accelerators.CPUAccelerator, "auto_device_count", staticmethod(lambda: 2))
    monkeypatch.setattr(lightning.Trainer, "fit", lambda trainer, *_, **__: counts.append(trainer.num_devices))
    send_arrays(
        client_app(module=lambda _: make_validating_module(), datamodule=lambda _: make_datamodule(), trainer=options),
        make_validating_module().state_dict(),
    )
    assert counts == [1]


def test_a_client_with_several_devices_warns(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(import_module(PACKAGES[0]).Trainer, "fit", lambda *_, **__: None)
    app = client_app(
        module=lambda _: make_validating_module(), datamodule=lambda _: make_datamodule(), trainer={"devices": 2}
    )
    send_arrays(app, make_validating_module().state_dict())
    assert "pass devices=1" in caplog.text
