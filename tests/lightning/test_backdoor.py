"""A backdoor among virtual workers: its trigger works with the mean, and not with an aggregator."""

from __future__ import annotations

from typing import Any

import pytest
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from byzflow.errors import SpecError
from byzflow_lightning import VirtualWorkers
from tests.lightning.small import fit, make_module, samples

X, Y = samples(600)


class Classifier(type(make_module())):  # type: ignore[misc]
    """A module that validates, and whose call returns scores."""

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x)  # type: ignore[no-any-return]

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("accuracy", (self(batch[0]).argmax(1) == batch[1]).float().mean())

    def val_dataloader(self) -> Any:
        return DataLoader(TensorDataset(X[480:], Y[480:]), 60)


def metrics(aggregator: str) -> dict[str, float]:
    data = DataLoader(TensorDataset(X[:480], Y[:480]), 60)
    trainer = fit(Classifier(), data, VirtualWorkers(6, 1, "backdoor(scale=8)", aggregator), max_epochs=12)
    return {name: float(value) for name, value in trainer.callback_metrics.items()}


@pytest.mark.slow
def test_the_trigger_works_with_the_mean_alone() -> None:
    free, robust = metrics("mean"), metrics("median")
    assert free["attack_success"] > 0.8
    assert robust["attack_success"] < 0.5
    assert robust["accuracy"] > 0.8


def test_batches_that_are_no_pairs_need_a_poison_function() -> None:
    with pytest.raises(SpecError, match=r"backdoor needs batches \(x, y\) of two tensors: .* pass poison="):
        fit(make_module(), DataLoader(TensorDataset(X, Y, Y), 60), VirtualWorkers(6, 1, "backdoor"))
