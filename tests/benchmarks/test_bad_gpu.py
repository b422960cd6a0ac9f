"""The benchmark of a faulty rank compares each training with the right baseline."""

import json
import sys

import pytest

from benchmarks.lightning import bad_gpu


@pytest.mark.slow
def test_a_dropped_rank_gives_the_loss_of_the_healthy_ranks(tmp_path, monkeypatch, capsys):
    file, scenarios = tmp_path / "losses.json", ["equal batches", "NaN", "garbage"]
    options = ["--ranks", "4", "--seeds", "2", "--steps", "3", "--json", str(file), "--scenarios", *scenarios]
    monkeypatch.setattr(sys, "argv", ["bad_gpu", *options])
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    bad_gpu.main()
    comparisons = {(row["scenario"], row["aggregator"]): row for row in json.loads(file.read_text())}
    for scenario in scenarios:
        row = comparisons[scenario, "accidents"]
        assert row["exact_shares"] == [1, 1]
        assert row["losses"] == pytest.approx(row["baseline_losses"], rel=1e-6)
    assert comparisons["NaN", "arc | caf"]["exact_shares"] == [0, 0]
    assert capsys.readouterr().out.count("+0.0 ± 0.0 (100.0)") >= len(scenarios)
