"""A server whose aggregator needs f, and gets none, tolerates a fifth."""

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import TooFewClients
from byzflow_flower import Robust
from tests.flower.federation import make_grid, run_strategy


def make_updates(n):
    return dict(enumerate(torch.randn(n, 6, generator=torch.Generator().manual_seed(n))))


@pytest.mark.parametrize("spec", ["krum", "nnm | trimmed_mean", "layerwise(rule=krum)", "nnm | auto"])
def test_the_result_is_that_with_the_f_of_a_fifth(spec):
    updates = make_updates(11)
    expected = byzflow.RobustServer(spec, f=3).aggregate(updates, start=0).value
    assert torch.equal(byzflow.RobustServer(spec).aggregate(updates, start=0).value, expected)


def test_a_run_config_with_an_empty_f_drops_the_apps_loss_and_trains():
    robust = Robust.from_run_config(FedAvg(), {"aggregator": "krum", "f": ""}, server_loss=lambda arrays: 0.0)
    run_strategy(robust, make_grid(10), 1)
    assert str(robust.operator) == "krum(f=2)"


def test_dropouts_and_a_resume_do_not_lower_it():
    server = byzflow.RobustServer("trimmed_mean")
    server.aggregate(make_updates(15), start=0)
    resumed = byzflow.RobustServer("trimmed_mean")
    resumed.load_state_dict(server.state_dict())
    updates = make_updates(7)
    assert torch.equal(
        resumed.aggregate(updates, start=0).value, byzflow.aggregate("trimmed_mean", [*updates.values()], f=3)
    )


def test_too_few_clients_for_any_f_end_the_run_before_training():
    with pytest.raises(TooFewClients, match=r"krum\(f=1\) needs 5"):
        run_strategy(Robust(FedAvg(), "krum"), make_grid(4), 1)
