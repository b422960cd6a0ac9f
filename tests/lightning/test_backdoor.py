"""A backdoor among virtual workers: its trigger works with the mean, and not with an aggregator."""

from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from byzflow.errors import SpecError
from byzflow_lightning import VirtualWorkers
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.lightning.small_models import fit_module, make_module, make_samples

X, Y = make_samples(600)


class Classifier(type(make_module())):  # type: ignore[misc]
    """A module that validates, and whose call returns scores."""

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x)  # type: ignore[no-any-return]

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("accuracy", (self(batch[0]).argmax(1) == batch[1]).float().mean())

    def val_dataloader(self) -> Any:
        return DataLoader(TensorDataset(X[480:], Y[480:]), 60)


def measure_backdoor_metrics(aggregator: str) -> dict[str, float]:
    data = DataLoader(TensorDataset(X[:480], Y[:480]), 60)
    trainer = fit_module(Classifier(), data, VirtualWorkers(6, 1, "backdoor(scale=8)", aggregator), max_epochs=12)
    return {name: float(value) for name, value in trainer.callback_metrics.items()}


@pytest.mark.slow
def test_the_trigger_works_with_the_mean_alone() -> None:
    undefended, robust = measure_backdoor_metrics("mean"), measure_backdoor_metrics("median")
    assert undefended["attack_success"] > 0.8
    assert robust["attack_success"] < 0.5
    assert robust["accuracy"] > 0.8


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")
def test_a_checkpoint_is_validated_with_the_trigger_of_its_training(tmp_path: Any) -> None:
    data = DataLoader(TensorDataset(X[:60], Y[:60]), 60)
    trainer = fit_module(Classifier(), data, VirtualWorkers(6, 1, "backdoor", "mean"), max_epochs=1)
    trainer.save_checkpoint(tmp_path / "attacked.ckpt")
    module, largest = Classifier(), []
    module.register_forward_pre_hook(lambda _, inputs: largest.append(float(inputs[0].max())))
    later = pl.Trainer(accelerator="cpu", callbacks=[VirtualWorkers(6, 1, "backdoor", "mean")], **QUIET_OPTIONS)
    later.validate(module, DataLoader(TensorDataset(X / 100, Y), 600), tmp_path / "attacked.ckpt", verbose=False)
    assert max(largest) == X[:10].max()


def test_batches_that_are_no_pairs_need_a_poison_function() -> None:
    with pytest.raises(SpecError, match=r"backdoor.*\(x, y\).*poison="):
        fit_module(make_module(), DataLoader(TensorDataset(X, Y, Y), 60), VirtualWorkers(6, 1, "backdoor"))


def test_workers_take_turns_with_the_pieces_until_they_leave() -> None:
    trigger_columns: list[list[int]] = []

    class TriggerRecorder(Classifier):
        def training_step(self, batch: Any, index: int) -> Any:
            if not batch[1].any():
                trigger_columns.append(batch[0][0].nonzero().flatten().tolist())
            return super().training_step(batch, index)

    x = torch.zeros(18, X.shape[1])
    x[:, 0] = 1
    data = DataLoader(TensorDataset(x, torch.ones(18, dtype=torch.long)), 6)
    workers = VirtualWorkers(6, 2, "neurotoxin(pieces=3, until=2, share=1, length=median)", "mean")
    fit_module(TriggerRecorder(), data, workers, max_epochs=1, limit_val_batches=0)
    assert trigger_columns == [[0, X.shape[1] - 3 + piece] for piece in (0, 1, 1, 2)]


def test_the_adaptive_attacker_is_refused() -> None:
    with pytest.raises(SpecError, match=r"adaptive_backdoor .* use byzflow run"):
        VirtualWorkers(6, 1, "adaptive_backdoor")
