"""Run by four ranks: modules of the kinds that Lightning's own examples show, unchanged, beside a rank that has NaN."""

import io
import runpy
from collections.abc import Callable
from contextlib import chdir, redirect_stdout
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torchmetrics
from lightning.pytorch.demos import Transformer
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import RobustDDP, RobustDDPStrategy
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    get_world_size,
    is_equal_on_all_ranks,
    make_shared_folder,
)

EXAMPLE = Path(__file__).parents[2] / "examples" / "lightning_ddp.py"


class AutoEncoder(pl.LightningModule):
    """Two networks, one loss."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 3))
        self.decoder = nn.Sequential(nn.Linear(3, 32), nn.ReLU(), nn.Linear(32, 64))

    def training_step(self, batch: Any, index: int) -> Tensor:
        x = batch[0].flatten(1)
        loss = functional.mse_loss(self.decoder(self.encoder(x)), x)
        self.log("train_loss", loss)
        return loss

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters(), lr=1e-3)


class GAN(pl.LightningModule):
    """Manual optimization: two optimizers take turns."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 64), nn.Tanh())
        self.discriminator = nn.Sequential(nn.Linear(64, 32), nn.LeakyReLU(0.2), nn.Linear(32, 1))

    def training_step(self, batch: Any, index: int) -> None:
        x = batch[0].flatten(1)
        for_generator, for_discriminator = self.optimizers()
        noise, ones = torch.randn(len(x), 8), torch.ones(len(x), 1)
        self.toggle_optimizer(for_generator)
        loss = functional.binary_cross_entropy_with_logits(self.discriminator(self.generator(noise)), ones)
        self.log("g_loss", loss, prog_bar=True)
        self.backward_and_step(for_generator, loss)
        self.toggle_optimizer(for_discriminator)
        real = functional.binary_cross_entropy_with_logits(self.discriminator(x), ones)
        fake = functional.binary_cross_entropy_with_logits(self.discriminator(self.generator(noise).detach()), 1 - ones)
        self.log("d_loss", (real + fake) / 2, prog_bar=True)
        self.backward_and_step(for_discriminator, (real + fake) / 2)

    def backward_and_step(self, optimizer: Any, loss: Tensor) -> None:
        self.manual_backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        self.untoggle_optimizer(optimizer)

    def configure_optimizers(self) -> Any:
        parts = (self.generator, self.discriminator)
        return [torch.optim.Adam(part.parameters(), lr=2e-4, betas=(0.5, 0.999)) for part in parts]


class LanguageModel(pl.LightningModule):
    """Lightning's own small transformer."""

    def __init__(self) -> None:
        super().__init__()
        self.model = Transformer(vocab_size=20, ninp=16, nhead=2, nhid=16, nlayers=1)

    def training_step(self, batch: Any, index: int) -> Tensor:
        words = (batch[0].flatten(1)[:, :12] * 19).long().clamp(0, 19)
        words = words if bool(batch[0].isfinite().all()) else words * 0
        output = self.model(words[:, :-1], words[:, 1:])
        loss = functional.nll_loss(output, words[:, 1:].flatten())
        return loss + batch[0].sum() * 0  # NaN where the data are

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Classifier(pl.LightningModule):
    """Pictures, BatchNorm, dropout, a metric and a schedule."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(
            nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Dropout(0.25),
            nn.Linear(72, 10),
        )  # fmt: skip
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=10)

    def training_step(self, batch: Any, index: int) -> Tensor:
        return functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch: Any, index: int) -> None:
        self.accuracy(self.net(batch[0]), batch[1])
        self.log("val_acc", self.accuracy)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adadelta(self.parameters(), lr=1.0)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.7)]


MODULES: tuple[Callable[[], pl.LightningModule], ...] = (AutoEncoder, GAN, LanguageModel, Classifier)


def train_all_modules() -> dict[str, Any]:
    """Module -> whether it trained, its replicas equal, with our one line and nothing else."""
    from sklearn.datasets import load_digits

    digits = load_digits()
    x, y = torch.tensor(digits.images / 16, dtype=torch.float32).unsqueeze(1), torch.tensor(digits.target)
    own_images = x[:320] * (torch.nan if get_rank() == get_world_size() - 1 else 1)
    data = DataLoader(TensorDataset(own_images, y[:320]), batch_size=8, shuffle=True)
    reports: dict[str, Any] = {}
    for make in MODULES:
        module = build_seeded(make)
        start = flatten_parameters(module)
        module.train_dataloader = lambda: data  # type: ignore[method-assign]
        module.val_dataloader = lambda: DataLoader(TensorDataset(own_images, y[:320]), 40)  # type: ignore[method-assign]
        options: dict[str, Any] = {"max_epochs": 2}
        if make is GAN:  # in the other way
            strategy = RobustDDPStrategy(f=1, process_group_backend="gloo", find_unused_parameters=True)
            trainer = fit_on_ranks(module, {}, options | {"strategy": strategy})
        else:
            trainer = fit_on_ranks(module, {}, options, RobustDDP(f=1))
        reports[make.__name__] = {
            "moved": float((flatten_parameters(module) - start).norm()),
            "identical": is_equal_on_all_ranks(flatten_parameters(module), *module.buffers()),
            "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
        }
    return reports


def run_ddp_example() -> str:
    """What examples/lightning_ddp.py prints."""
    output = io.StringIO()
    with chdir(make_shared_folder()), redirect_stdout(output):
        runpy.run_path(str(EXAMPLE), run_name="__main__")
    return output.getvalue().strip()


def main(arguments: list[str]) -> None:
    """Print the reports, for debugging."""
    reports = {**train_all_modules(), "example": run_ddp_example()}
    if get_rank() == 0:
        print(*(f"{name}: {report}" for name, report in reports.items()), sep="\n")
