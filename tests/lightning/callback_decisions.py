"""Run by four ranks: early stopping, checkpoints and plateau schedulers with one faulty rank."""

import os
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch import callbacks
from torch import Tensor
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP, RobustDDPStrategy
from tests.lightning.model import Net, make_blobs
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    get_world_size,
    is_equal_on_all_ranks,
    make_shared_folder,
)

FAULTS = ("nan", "rising", "best first", "raises", "stops")
STEPS, EPOCHS = 5, 4


class MonitoredNet(Net):
    """Logs what callbacks decide by; one rank may compute NaN, tell lies, raise errors or want to stop."""

    def __init__(self, fault: str, faulty_rank: int, sync: bool) -> None:
        super().__init__(lr=0.05)
        self.fault, self.sync = fault if faulty_rank == get_rank() else "", sync

    def training_step(self, batch: Any, index: int) -> Tensor:
        if self.fault == "raises":
            raise RuntimeError("a corrupt sample")
        if self.fault == "stops":
            self.trainer.should_stop = True
        loss = super().training_step((batch[0] * (torch.nan if self.fault == "nan" else 1), batch[1]), index)
        logged_loss = {"rising": 1.0 + self.trainer.global_step, "best first": -1.0 + self.current_epoch}.get(
            self.fault, loss
        )
        self.log("train_loss", logged_loss, on_step=True, on_epoch=True, sync_dist=self.sync)
        return loss

    def validation_step(self, batch: Any, index: int) -> None:
        if self.fault == "raises":
            raise RuntimeError("a corrupt sample")
        loss = super().training_step((batch[0] * (torch.nan if self.fault == "nan" else 1), batch[1]), index)
        logged_loss = {"rising": 1.0 + self.current_epoch, "best first": -1.0 + self.current_epoch}.get(
            self.fault, loss
        )
        self.log("val_loss", logged_loss, sync_dist=self.sync)

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.0)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "robust/val_loss"}}

    def val_dataloader(self) -> Any:
        return DataLoader(make_blobs(16 * get_world_size(), seed=2), batch_size=8)


def collect_callback_decisions(fault: str, faulty_rank: int, sync: bool, strategy: bool) -> dict[str, Any]:
    """What the callbacks decided, by rank 0, and whether all replicas are equal."""
    folder = make_shared_folder()
    best = callbacks.ModelCheckpoint(folder, "{epoch}", monitor="robust/val_loss", save_top_k=2)
    steps = callbacks.ModelCheckpoint(f"{folder}/steps", "{step}", "robust/train_loss_step", every_n_train_steps=5)
    trainer_callbacks: list[pl.Callback] = [
        best,
        steps,
        callbacks.EarlyStopping("robust/val_loss", patience=1),
        callbacks.EarlyStopping("robust/train_loss_epoch", patience=1, check_on_train_epoch_end=True),
    ]
    module = build_seeded(lambda: MonitoredNet(fault, faulty_rank, sync))
    options: dict[str, Any] = {"max_epochs": EPOCHS, "enable_checkpointing": True}
    if strategy:
        options["strategy"] = RobustDDPStrategy(f=1, process_group_backend="gloo")
    else:
        trainer_callbacks.append(RobustDDP(f=1))
    trainer = fit_on_ranks(module, {}, options, *trainer_callbacks)
    rate = trainer.optimizers[0].param_groups[0]["lr"]
    return {
        "epochs": trainer.current_epoch,
        "steps": trainer.global_step,
        "kept": sorted(Path(path).name for path in best.best_k_models),
        "written": sorted(os.listdir(folder)) if get_rank() == 0 else [],
        "best by step": Path(steps.best_model_path).name,
        "lr": rate,
        "identical": is_equal_on_all_ranks(flatten_parameters(module), torch.tensor(rate)),
        "accuracy": module.accuracy(),
    }
