"""examples/hugging_face: Accelerate and the Trainer on four ranks, of which one is broken."""

import json
import re
import sys
from pathlib import Path

import pytest
import torch

from tests.lightning.conftest import run_ranks

HUB = Path(sys.prefix) / "hub"  # see tests/flower/hub.txt


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not HUB.is_dir(), reason="transformers and accelerate are not there: make .venv/ready-dev")
def test_a_broken_rank_costs_less_than_two_percent_and_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(HUB))
    monkeypatch.setenv("ACCELERATE_USE_CPU", "true")
    run_ranks(tmp_path, 4, "tests.lightning.hugging_face", str(tmp_path / "out.json"), python=sys.executable)
    results = json.loads((tmp_path / "out.json").read_text())
    plain, robust = torch.tensor(results.pop("twins"))
    torch.testing.assert_close(robust, plain[0].expand(4, -1))  # one model, and that of plain Accelerate
    for name, runs in results.items():
        healthy_loss, verdict = runs["none"]
        assert "none of 4 ranks stood out" in verdict, name
        for fault in ("NaN", "garbage"):
            assert runs[fault][0] < 1.02 * healthy_loss, (name, fault)
            assert re.findall(r"suspect: rank (\d)", runs[fault][1]) == ["3"], (name, fault)
        verdict, log_lines = runs["resumed"]  # within the first epoch
        assert verdict.startswith("Verdict of steps 0 to 44: 1 of 4 ranks"), name
        assert any(re.match(r"step 40: rank 3 .*excluded", line) for line in log_lines), (name, log_lines)
