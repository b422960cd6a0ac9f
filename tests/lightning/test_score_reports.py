"""Which ranks count in a metric of torchmetrics, and what the log says of it."""

import pytest
import torch
from torchmetrics.classification import BinaryAUROC, BinaryConfusionMatrix

from byzflow_lightning.ddp.metric_tensors import decode_state, encode_state, get_state


@pytest.fixture
def report(run_on_ranks):
    return run_on_ranks(3, "score_reports")


@pytest.mark.slow
def test_false_reports_neither_clear_nor_blame_a_rank(report):
    assert report["fit"] == 1
    assert "self.error leaves out rank 2" in report["log"]


@pytest.mark.slow
def test_a_test_reports_an_outlier_and_keeps_it(report):
    assert report["test"] == 34
    assert "self.error includes rank 2" in report["log"]


@pytest.mark.slow
def test_a_fallback_to_one_rank_is_logged(report):
    assert report["samples"] == [[1, 1]] * 3  # as if each rank had these
    assert "samples counts only this rank" in report["log"]


@pytest.mark.parametrize(("make_metric", "device"), [(BinaryConfusionMatrix, "meta"), (BinaryAUROC, "cpu")])
def test_compute_on_cpu_moves_only_lists(make_metric, device):
    metric = make_metric(compute_on_cpu=True)
    metric.update(torch.tensor([0.2, 0.9]), torch.tensor([0, 1]))
    message = encode_state(get_state(metric))
    state = decode_state(message, metric.to("meta"))
    assert {part.device.type for parts in state.values() for part in parts} == {device}
