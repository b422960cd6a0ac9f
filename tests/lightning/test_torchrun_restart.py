"""A rank that dies ends the run; torchrun starts all ranks again, and they go on from the last checkpoint."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.ports import LOOPBACK
from tests.preloaded import LIGHTNING, preloaded_python

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.weekly
def test_the_documented_restart_recipe_works(tmp_path: Path) -> None:
    command = [preloaded_python(LIGHTNING), "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command += ["--max-restarts=3"]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": LOOPBACK, "PYTHONPATH": str(ROOT)}
    environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    process = subprocess.run(
        [*command, "-m", "tests.lightning.torchrun_restart", str(tmp_path)],
        cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300,
    )  # fmt: skip
    assert process.returncode == 0, process.stderr[-4000:]
    assert (tmp_path / "restarts_and_steps").read_text() == "1 20"  # one restart; 4 epochs of 5 steps
