"""The benchmark of tracing runs, and its baseline leaves out a client's raw sum."""

from dataclasses import replace

import pytest
import torch

from benchmarks.accuracy import contributions
from benchmarks.accuracy.contributions_tasks import TUNING, load_images
from byzflow import RobustServer


@pytest.mark.slow
def test_it_traces_a_patch_in_the_digits(monkeypatch, capsys):
    monkeypatch.setitem(TUNING, "images", lambda: replace(load_images(None), rounds=25))
    monkeypatch.setattr(contributions, "COMPLAINTS", 2)
    monkeypatch.setattr(contributions, "ROUNDS_AFTER_REMOVAL", 1)
    contributions.main(["--tuning", "--kinds", "images", "--seeds", "1"])
    output = capsys.readouterr().out
    assert "| images | two attackers | 2 | 2 / " in output
    assert "| retraining |" in output


def test_the_baseline_subtracts_the_sum_where_a_share_is_less():
    server = RobustServer("mean", contributions=True)
    models = {"a": {"w": torch.tensor([6.0])}, "b": {"w": torch.tensor([-4.0])}}
    model = server.aggregate(models, start={"w": torch.zeros(1)}).value
    sums = server.contributions._sums
    without = {
        name: method(sums, model).subtract(["a"], 1)["w"].item() for name, method in contributions.METHODS.items()
    }
    assert without == {"shares": 0, "raw sums": -2}
