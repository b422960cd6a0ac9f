"""The example with a broken rank reports that rank, and learns."""

from pathlib import Path

import pytest

from tests.lightning.conftest import ROOT, run_python


@pytest.mark.weekly
@pytest.mark.slow
def test_the_example_names_its_broken_rank_and_learns(tmp_path: Path) -> None:
    output = run_python(tmp_path, str(ROOT / "examples" / "lightning_broken_rank.py"))
    for text in ("step 12: rank 2 (", "epoch 0: so far rank 2 was rejected in 1 of 50 steps", "3 + 4 = 7.0"):
        assert text in output
    assert (tmp_path / "lightning_logs" / "version_0" / "faults.jsonl").is_file()
