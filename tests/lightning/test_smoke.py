"""The shortest training with RobustDDP on real ranks."""

import json
from pathlib import Path

import pytest

from byzflow_lightning import RobustDDP
from tests.lightning.model import Net
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    is_equal_on_all_ranks,
)
from tests.lightning.ranks import silence_logs


class NetWithSignFlippingRank(Net):
    def training_step(self, batch, index):
        return super().training_step(batch, index) * (-10 if get_rank() == 2 else 1)


def main(arguments):
    silence_logs()
    module = build_seeded(lambda: NetWithSignFlippingRank(norm=True))
    fit_on_ranks(module, {}, {"max_epochs": 2}, RobustDDP(f=1))
    outcome = {
        "identical": is_equal_on_all_ranks(flatten_parameters(module), *module.buffers()),
        "accuracy": module.accuracy(),
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(outcome))


@pytest.mark.smoke
def test_three_ranks_learn_beside_a_malicious_one(run_on_ranks):
    outcome = run_on_ranks(3, "test_smoke")
    assert outcome["identical"]
    assert outcome["accuracy"] > 0.8
