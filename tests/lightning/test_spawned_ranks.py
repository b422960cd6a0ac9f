"""The main process gets the record and the verdict of the ranks that its Trainer has spawned."""

import pickle
from importlib import import_module
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from torch import Tensor, nn

from byzflow import make_verdict
from byzflow_lightning import RobustDDPStrategy


class RegressionWithNaNRank(pl.LightningModule):
    """Learns a line; the last rank's samples are NaN."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(2, 1)

    def training_step(self, batch: list[Tensor], index: int) -> Tensor:
        x = batch[0] * (torch.nan if self.global_rank == self.trainer.world_size - 1 else 1)
        return (self.net(x) - x.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.weekly
@pytest.mark.slow
def test_the_record_of_spawned_ranks_reaches_the_main_process(tmp_path: Path) -> None:
    data = torch.utils.data.TensorDataset(torch.randn(24, 2))
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=3,
        strategy=RobustDDPStrategy(f=1, start_method="spawn", process_group_backend="gloo"),
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        default_root_dir=tmp_path,
    )
    module = RegressionWithNaNRank()
    trainer.fit(module, torch.utils.data.DataLoader(data, batch_size=4))
    record = trainer.strategy.reducer.record  # type: ignore[attr-defined]
    assert record.steps == 2
    assert record.rejected[2] == 2
    assert "rank 2" in str(make_verdict(trainer.strategy))
    assert torch.isfinite(module.net.weight).all()


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_a_pickle_finds_the_classes_of_the_strategy_and_its_launcher(package: str) -> None:
    trainer = import_module(package).Trainer(accelerator="cpu", devices=3, strategy="robust_ddp_spawn", logger=False)
    suffix = package.partition(".")[0]
    for part, name in ((trainer.strategy, "RobustDDPStrategy"), (trainer.strategy.launcher, "Launcher")):
        assert type(part).__qualname__ == f"{name}_{suffix}"
        assert pickle.loads(pickle.dumps(type(part))) is type(part)
