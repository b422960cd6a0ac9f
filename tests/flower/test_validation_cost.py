"""`max_validated`, and what the log says about the cost and the digits of a `server_loss`."""

import logging
import re
from itertools import count
from types import SimpleNamespace

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from byzflow.aggregation.round import loss_calls
from byzflow.errors import SpecError
from byzflow_flower import ClientLoss, Robust
from tests.flower.federation import make_grid, make_initial_model, measure_target_distance, run_strategy
from tests.flower.logs import list_warnings


def count_calls(clients=10, **options):
    """Return the calls of the loss in each of five rounds."""
    calls = [0]

    def compute_loss(arrays):
        calls[-1] += 1
        return measure_target_distance(arrays)

    strategy = Robust(FedAvg(), server_loss=compute_loss, **options)
    strategy.start(make_grid(clients), make_initial_model(), 5, evaluate_fn=lambda number, _: calls.append(0))
    return calls[1:-1]


@pytest.mark.medium
def test_max_validated_saves_calls():
    assert count_calls(max_validated=4)[-1] <= 9 < 14 <= count_calls()[-1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_validated": 1, "server_loss": float}, ">= 2"),
        ({"max_validated": 4.5, "server_loss": float}, "integer"),
        ({"max_validated": 4}, "ignores max_validated"),
        ({"server_loss": ClientLoss([100]), "pool": "thread:"}, "ClientLoss"),
    ],
)
def test_an_option_without_effect_is_refused(options, message):
    with pytest.raises(SpecError, match=message):
        Robust(FedAvg(), **options)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seconds", [0.1, 2.0])
def test_the_log_gives_the_cost_once_and_remedies_if_it_is_high(seconds, monkeypatch, caplog):
    ticks = count()
    monkeypatch.setattr(loss_calls, "time", SimpleNamespace(perf_counter=lambda: seconds * next(ticks)))
    with caplog.at_level(logging.INFO, "flwr"):
        calls = count_calls()[0]
    assert re.findall(r"validation took (\d+) calls of server_loss and ([\d.]+) s", caplog.text) == [
        (str(calls), f"{calls * seconds:.1f}")
    ]
    remedies = [line for line in list_warnings(caplog) if re.search("fewer samples.*max_validated.*pool", line)]
    assert len(remedies) == ("still validating" in caplog.text) == (seconds > 1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32"])
def test_a_loss_in_half_precision_gets_a_warning(dtype, caplog):
    def compute_loss(arrays):
        return torch.tensor(measure_target_distance(arrays), dtype=getattr(torch, dtype)).item()

    run_strategy(Robust(FedAvg(), server_loss=compute_loss), make_grid())
    assert set(re.findall(r"only the digits of (\w+)", caplog.text)) == {dtype} - {"float32"}
