"""What LightningCLI builds from YAML, in both of Lightning's packages."""

import subprocess
from pathlib import Path

import pytest

from tests.lightning.conftest import run_python
from tests.preloaded import LIGHTNING, preloaded_python
from tests.tiers import weekly_case

TRAINING_SCRIPT = """
from {package} import LightningModule
from {package}.cli import LightningCLI
import byzflow_lightning.ddp.strategy

class Module(LightningModule):
    pass

cli = LightningCLI(Module, run=False, save_config_callback=None)
print(*cli.trainer.callbacks[:2], cli.trainer.strategy.reducer.aggregator, sep="\\n")
"""
CONFIG = """
trainer:
  accelerator: cpu
  devices: 2
  logger: false
  enable_checkpointing: false
  strategy: {strategy}
  callbacks:
    - class_path: byzflow_lightning.RobustDDP
      init_args:
        aggregator: {aggregator}
        f: 2
        trust: gather
    - class_path: byzflow_lightning.VirtualWorkers
      init_args:
        n: 10
        f: 3
        attack: {attack}
        aggregator: arc | caf
        split: byzflow_lightning.virtual_workers.split_loaders
"""


ATTACKED_SCRIPT = """
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

def zero_batch(batch):
    return 0 * batch

LightningCLI(BoringModel, save_config_callback=None)
"""
ATTACKED_CONFIG = """
trainer:
  accelerator: cpu
  strategy: ddp_fork
  devices: 3
  max_steps: 14
  logger: false
  enable_checkpointing: false
  callbacks:
    - class_path: byzflow_lightning.AttackedDDP
      init_args: {attack: ipm(tau=10), ranks: [2], poison: __main__.zero_batch}
    - class_path: byzflow_lightning.RobustDDP
"""


@pytest.mark.slow
def test_an_attack_runs_from_yaml(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(ATTACKED_SCRIPT)
    (tmp_path / "config.yaml").write_text(ATTACKED_CONFIG)
    output = run_python(tmp_path, "train.py", "fit", "--config", "config.yaml")
    assert "ranks [2] train on poisoned batches and send ipm(f=1, tau=10.0)" in output
    assert "suspect: rank 2" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "strategy", "aggregator", "attack", "built"),
    [
        (
            "lightning.pytorch",
            "{class_path: byzflow_lightning.RobustDDPStrategy, init_args: {aggregator: median, f: 1}}",
            "{class_path: byzflow_aggregators.krum.Krum, init_args: {f: 2}}",
            "{class_path: byzflow_attacks.ipm.IPM, init_args: {f: 3, tau: 5}}",
            [
                "RobustDDP('krum(f=2)', f=2)",
                "VirtualWorkers(n=10, f=3, attack='ipm(f=3, tau=5.0)', aggregator='arc(f=3) | caf(f=3)')",
                "median(f=1)",
            ],
        ),
        weekly_case(
            "pytorch_lightning",
            "robust_ddp",
            "nnm | trimmed_mean",
            "alie(z=1.5)",
            [
                "RobustDDP('nnm(f=2) | trimmed_mean(f=2)', f=2)",
                "VirtualWorkers(n=10, f=3, attack='alie(f=3, z=1.5)', aggregator='arc(f=3) | caf(f=3)')",
                "monitored_mean(f=1, detect_bias=true, discount_repeats=true)",
            ],
        ),
    ],
    ids=["classes", "specs"],
)
def test_lightning_cli_builds_callbacks_and_strategy_from_yaml(
    package: str, strategy: str, aggregator: str, attack: str, built: list[str], tmp_path: Path
) -> None:
    config = CONFIG.format(strategy=strategy, aggregator=aggregator, attack=attack)
    (tmp_path / "config.yaml").write_text(config)
    (tmp_path / "train.py").write_text(TRAINING_SCRIPT.format(package=package))
    command = [preloaded_python(LIGHTNING), "train.py", "--config", "config.yaml"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert process.returncode == 0, process.stderr
    assert process.stdout.splitlines()[-3:] == built
