"""A run goes on after its last saved round when the server app is started again."""

import errno
import os
import random
import re
import threading
from collections import Counter, deque
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedYogi,
    Result,
    Strategy,
)

from byzflow.aggregation import state as memory
from byzflow.errors import ByzflowError, CheckpointError, FederationError
from byzflow_flower import Robust
from tests.flower.federation import (
    BATCH_NORM,
    CLIENTS,
    make_grid,
    make_initial_model,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.flower.unreliable_grids import train_until_interrupted

MOMENTUM = "momentum | trimmed_mean"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "make_strategy",
    [
        lambda: FedAvg(),
        lambda: FedAdam(eta=0.1),
        lambda: FedYogi(eta=0.1),
        lambda: FedAvgM(server_learning_rate=0.5, server_momentum=0.9),
    ],
    ids=["FedAvg", "FedAdam", "FedYogi", "FedAvgM"],
)
def test_the_second_start_goes_on_as_if_the_first_had_not_stopped(make_strategy: Any, tmp_path: Path) -> None:
    model = make_initial_model(**BATCH_NORM)
    whole = run_strategy(Robust(make_strategy(), MOMENTUM, f=1), make_grid(), rounds=5, arrays=model)
    train_until_interrupted(Robust(make_strategy(), MOMENTUM, f=1, checkpoint=tmp_path), at=4, arrays=model)
    second = Robust(make_strategy(), MOMENTUM, f=1, checkpoint=tmp_path)
    result = run_strategy(second, make_grid(), rounds=5, arrays=model)
    for name, values in to_numpy(whole.arrays).items():
        np.testing.assert_array_equal(to_numpy(result.arrays)[name], values)
        assert to_numpy(result.arrays)[name].dtype == values.dtype
    assert [audit.server_round for audit in second.audit] == [4, 5]
    assert result.train_metrics_clientapp == whole.train_metrics_clientapp
    assert result.evaluate_metrics_clientapp == whole.evaluate_metrics_clientapp


def test_the_server_evaluates_each_round_once_more_at_most(tmp_path: Path) -> None:
    evaluated_rounds: list[int] = []

    def record_evaluation(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        evaluated_rounds.append(server_round)
        return MetricRecord({"size": float(np.abs(to_numpy(arrays)["layer.bias"]).sum())})

    train_until_interrupted(Robust(FedAvg(), f=1, checkpoint=tmp_path), at=4, evaluate_fn=record_evaluation)
    assert evaluated_rounds == [0, 1, 2, 3]
    again = Robust(FedAvg(), f=1, checkpoint=tmp_path)
    result = again.start(make_grid(), make_initial_model(), num_rounds=5, evaluate_fn=record_evaluation)
    assert evaluated_rounds[4:] == [3, 4, 5]
    assert sorted(result.evaluate_metrics_serverapp) == [0, 1, 2, 3, 4, 5]


def test_a_strategy_with_a_loop_and_a_memory_of_its_own_goes_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class StatefulFedAvg(FedAvg):
        def __init__(self) -> None:
            super().__init__()
            self.history: list[Any] = []
            self.best: dict[str, Any] = {}

        def start(self, grid: Any, initial_arrays: ArrayRecord, num_rounds: int = 3, **more: Any) -> Result:
            self.started = object()  # no checkpoint holds it
            self.sum = 0
            return super().start(grid, initial_arrays, num_rounds, **more)

        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            self.sum += server_round
            self.history.append({"round": server_round})
            arrays, metrics = super().aggregate_train(server_round, replies)
            if metrics["loss"] < self.best.get("loss", np.inf):
                self.best = {"loss": metrics["loss"], "model": arrays, "metrics": metrics}
            return arrays, metrics

    whole = Robust(StatefulFedAvg(), f=1)
    run_strategy(whole, make_grid(), rounds=5)
    train_until_interrupted(Robust(StatefulFedAvg(), f=1, checkpoint=tmp_path), at=3)
    assert caplog.text.count("StatefulFedAvg.started is of type object: no checkpoint holds that") == 1
    second = Robust(StatefulFedAvg(), f=1, checkpoint=tmp_path)
    run_strategy(second, make_grid(), rounds=5)
    assert second.strategy.sum == 15
    assert second.strategy.history == [{"round": number} for number in range(1, 6)]
    assert second.strategy.best["metrics"] == whole.strategy.best["metrics"]
    assert list(second.strategy.best["model"]) == list(make_initial_model())


class CostTracker:
    def __init__(self) -> None:
        self.cost = 0.0


@pytest.mark.medium
def test_a_start_with_a_short_first_phase_resumes(tmp_path: Path) -> None:
    class WarmUpFedAvg(FedAvg):
        def start(self, grid: Any, initial_arrays: ArrayRecord, num_rounds: int = 3, **more: Any) -> Result:
            warm = super().start(grid, initial_arrays, 1)
            return super().start(grid, warm.arrays, num_rounds, **more)

    whole = run_strategy(Robust(WarmUpFedAvg(), f=1, checkpoint=tmp_path / "whole"), make_grid(), rounds=5)
    train_until_interrupted(Robust(WarmUpFedAvg(), f=1, checkpoint=tmp_path), at=4)
    resumed = run_strategy(Robust(WarmUpFedAvg(), f=1, checkpoint=tmp_path), make_grid(), rounds=5)
    np.testing.assert_equal(to_numpy(resumed.arrays), to_numpy(whole.arrays))


class InPlaceStateFedAvg(FedAvg):
    """No attribute is ever assigned anew."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(2, 1, bias=False).requires_grad_(False)
        self.layer.weight.fill_(1)
        self.optimizer = torch.optim.SGD([self.layer.weight], lr=0.1, momentum=0.9)
        self.tensor, self.rounds, self.counts, self.latest = torch.zeros(2), set(), Counter(), deque(maxlen=2)
        self.rng, self.random, self.tracker = np.random.default_rng(0), random.Random(0), CostTracker()
        self.table = np.zeros((200, 200), order="F")
        self.locked, self.unchanged = CostTracker(), CostTracker()
        self.locked.lock = self.unchanged.lock = threading.Lock()

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        self.layer.weight.grad = torch.ones(1, 2)
        self.optimizer.step()
        self.tensor.add_(server_round)
        self.rounds.add(server_round)
        self.counts[server_round % 3] += 1
        self.latest.append(self.rng.random() + self.random.random())
        self.tracker.cost += server_round
        self.table[0, 1] += server_round
        self.locked.cost += 1
        return super().aggregate_train(server_round, replies)

    def list_state_values(self) -> list[Any]:
        return [
            self.layer.weight.tolist(),
            self.tensor.tolist(),
            self.rounds,
            self.counts,
            self.latest,
            self.tracker.cost,
            self.table[0, 1],
        ]


@pytest.mark.slow  # the first optimizer imports much of torch
def test_objects_that_change_in_place_are_restored_or_warned_of(tmp_path: Path, caplog: Any) -> None:
    whole, resumed = InPlaceStateFedAvg(), InPlaceStateFedAvg()
    run_strategy(Robust(whole, f=1), make_grid(), rounds=5)
    train_until_interrupted(Robust(InPlaceStateFedAvg(), f=1, checkpoint=tmp_path), at=3)
    lost = [message.split()[0] for message in caplog.messages if "no checkpoint holds that" in message]
    assert lost == ["InPlaceStateFedAvg.locked"]
    run_strategy(Robust(resumed, f=1, checkpoint=tmp_path), make_grid(), rounds=5)
    assert resumed.list_state_values() == whole.list_state_values()


def test_the_clipping_of_a_wrapper_inside_goes_on(tmp_path: Path) -> None:
    def make_private_fedavg() -> Strategy:
        return DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1e-9, 10.0, CLIENTS)

    whole = run_strategy(Robust(make_private_fedavg(), "auto"), make_grid(), rounds=4)
    train_until_interrupted(Robust(make_private_fedavg(), "auto", checkpoint=tmp_path), at=3, rounds=4)
    result = run_strategy(Robust(make_private_fedavg(), "auto", checkpoint=tmp_path), make_grid(), rounds=4)
    for name, values in to_numpy(whole.arrays).items():
        np.testing.assert_allclose(to_numpy(result.arrays)[name], values, atol=1e-5)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "option",
    [
        {"sizes": {100: 1, 101: 2, 102: 2}},
        {"sizes": "latest"},
        {"heads": []},
        {"differences": ()},
        {"trained": "*.weight"},
        {"buffers": "server"},
        {"buffer_names": "*.bias"},
        {"tied": {"copy": "layer.bias"}},
    ],
    ids=str,
)
def test_a_finished_run_refuses_each_option_that_would_change_its_model(option: Any, tmp_path: Path) -> None:
    model = make_initial_model(copy=np.ones(4, np.float32))
    run_strategy(Robust(FedAvg(), checkpoint=tmp_path), make_grid(3), 1, model)
    with pytest.raises(FederationError, match=f"other settings .{next(iter(option))} was"):
        run_strategy(Robust(FedAvg(), checkpoint=tmp_path, **option), make_grid(3), 1, model)


def test_a_finished_run_gives_its_result_again_and_trains_on_if_there_are_more_rounds(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first = run_strategy(Robust(FedAvg(), f=1, checkpoint=tmp_path), make_grid(), rounds=2)
    again = Robust(FedAvg(), f=1, checkpoint=tmp_path)
    with caplog.at_level("WARNING", "flwr"):
        assert to_numpy(run_strategy(again, make_grid(), rounds=2).arrays).keys() == to_numpy(first.arrays).keys()
    assert not again.audit
    assert re.search(r"2 of 2 rounds.*no client trains", caplog.text)
    more = Robust(FedAvg(), f=1, checkpoint=tmp_path)
    run_strategy(more, make_grid(), rounds=3)
    assert [audit.server_round for audit in more.audit] == [3]
    with pytest.raises(FederationError, match=r"3 rounds.*has 2"):
        run_strategy(Robust(FedAvg(), f=1, checkpoint=tmp_path), make_grid(), rounds=2)


def test_finished_rounds_are_not_logged_again(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    train_until_interrupted(Robust(FedAvg(), f=1, checkpoint=tmp_path), at=4)
    caplog.clear()
    with caplog.at_level("INFO", "flwr"):
        run_strategy(Robust(FedAvg(), f=1, checkpoint=tmp_path), make_grid(), rounds=5)
    rounds = [log_record.getMessage() for log_record in caplog.records if log_record.getMessage().startswith("[ROUND")]
    assert rounds == ["[ROUND 1/5]", "[ROUND 4/5]", "[ROUND 5/5]"]
    assert "3 of 5 rounds" in caplog.text


def test_a_damaged_or_foreign_file_is_one_line_before_the_first_round(tmp_path: Path) -> None:
    file = tmp_path / "flower.safetensors"
    file.write_bytes(b"\xff" * 100)
    with pytest.raises(CheckpointError, match="is not a checkpoint"):
        run_strategy(Robust(FedAvg(), f=1, checkpoint=tmp_path), make_grid())
    robust = Robust(FedAvg(), MOMENTUM, f=1)
    run_strategy(robust, make_grid(), rounds=1)
    robust.save_state(file)
    with pytest.raises(CheckpointError, match=r"not a checkpoint.*byzflow") as error:
        run_strategy(Robust(FedAvg(), f=1, checkpoint=tmp_path), make_grid())
    assert "\n" not in str(error.value)


def test_a_damaged_checkpoint_falls_back_to_the_previous_one(tmp_path: Path) -> None:
    train_until_interrupted(Robust(FedAvg(), f=1, checkpoint=tmp_path), at=4)
    (tmp_path / "flower.safetensors").write_bytes(b"torn")
    second = Robust(FedAvg(), f=1, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="the one before it"):
        run_strategy(second, make_grid(), rounds=5)
    assert [audit.server_round for audit in second.audit] == [3, 4, 5]


def test_another_model_or_aggregator_is_refused(tmp_path: Path) -> None:
    run_strategy(Robust(FedAvg(), MOMENTUM, f=1, checkpoint=tmp_path), make_grid(), rounds=1)
    other = to_record({name: values[..., :1].copy() for name, values in to_numpy(make_initial_model()).items()})
    with pytest.raises(FederationError, match=r"another model.*'layer.weight'"):
        run_strategy(Robust(FedAvg(), MOMENTUM, f=1, checkpoint=tmp_path), make_grid(), rounds=2, arrays=other)
    with pytest.raises(ByzflowError, match="holds momentum, which"):
        run_strategy(Robust(FedAvg(), "median", f=1, checkpoint=tmp_path), make_grid(), rounds=2)


def test_a_full_disk_does_not_end_the_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_disk_full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    robust = Robust(FedAvg(), f=1, checkpoint=tmp_path)
    monkeypatch.setattr(memory.os, "fsync", raise_disk_full)
    run_strategy(robust, make_grid(), rounds=3)
    assert len(robust.audit) == 3
    assert caplog.text.count("No space left on device") == 1
    assert [path.suffix for path in tmp_path.iterdir()] == [".lock"]


def test_a_folder_that_cannot_be_created_is_an_error_at_once(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match="must be a folder"):
        Robust(FedAvg(), f=1, checkpoint=tmp_path / "file")


def test_f_does_not_fall_because_nodes_are_missing_after_a_restart(tmp_path: Path) -> None:
    train_until_interrupted(Robust(FedAvg(), "median", fraction=0.2, checkpoint=tmp_path), at=2)
    second = Robust(FedAvg(), "median", fraction=0.2, checkpoint=tmp_path)
    run_strategy(second, make_grid(CLIENTS - 2), rounds=2)
    assert second.f == 2  # of 5 nodes, one could be malicious


def test_a_checkpoint_that_would_be_ignored_is_an_error(tmp_path: Path) -> None:
    inside = Robust(FedAvg(), f=1, checkpoint=tmp_path)
    with pytest.raises(FederationError, match=r"Robust.*outermost"):
        run_strategy(DifferentialPrivacyServerSideFixedClipping(inside, 1e-9, 10.0, CLIENTS), make_grid())
    run_strategy(inside, make_grid(), rounds=1)
    with pytest.raises(FederationError, match="same folder to resume"):
        run_strategy(inside, make_grid(), rounds=2)
