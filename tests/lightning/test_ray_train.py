"""`RobustDDP` in the workers of Ray Train."""

import os
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.metadata_mock import MetadataMock
from tests.ports import LOOPBACK

PROGRAM = """
import sys

import lightning.pytorch as pl
import ray
import torch
from ray.train import RunConfig, ScalingConfig
from ray.train.lightning import RayDDPStrategy, RayLightningEnvironment, prepare_trainer
from ray.train.torch import TorchTrainer

from byzflow_lightning import RobustDDP
from byzflow_ray.cluster import join_cluster

folder = sys.argv[1]


class Line(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))

    def training_step(self, batch, index):
        loss = (batch @ (self.weight - 1)).square().mean()
        return -10 * loss if self.global_rank == 2 else loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def train():
    for name, callbacks in (("plain", []), ("robust", [RobustDDP("auto", f=1)])):
        torch.manual_seed(0)
        module = Line()
        trainer = pl.Trainer(
            accelerator="cpu", devices="auto", strategy=RayDDPStrategy(), plugins=[RayLightningEnvironment()],
            callbacks=callbacks, max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        )
        prepare_trainer(trainer).fit(module, torch.utils.data.DataLoader(torch.randn(3 * 16 * 60, 4), 16))
        with open(f"{folder}/{name}-{trainer.global_rank}.txt", "w") as file:
            file.write(str(float((module.weight.detach() - 1).norm())))  # Ray replaces print


join_cluster("local")
scaling = ScalingConfig(num_workers=3)
TorchTrainer(train, scaling_config=scaling, run_config=RunConfig(storage_path=folder)).fit()
ray.shutdown()
"""


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not all(map(find_spec, ("ray", "pandas"))), reason="ray[train] is not installed")
def test_one_malicious_rank_of_three(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="ray", dir="/tmp") as folder:  # short: it holds sockets
        metadata = MetadataMock(Path(folder))
        settings = {"RAY_TMPDIR": folder, "RAY_OVERRIDE_RESOURCES": '{"CPU": 3}', "RAY_USAGE_STATS_ENABLED": "0"}
        settings |= {"GLOO_SOCKET_IFNAME": LOOPBACK, "RAY_worker_niceness": "0"}
        settings["RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S"] = "600"
        environment = os.environ | metadata.variables | settings
        subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], env=environment, check=True)
    errors = {
        name: {float(file.read_text()) for file in tmp_path.glob(f"{name}-*.txt")} for name in ("plain", "robust")
    }
    assert len([*tmp_path.glob("robust-*.txt")]) == 3
    (robust_error,) = errors["robust"]  # equal on all ranks
    assert robust_error < 0.5
    assert min(errors["plain"]) > 100
