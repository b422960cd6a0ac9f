"""The shortest training with RobustDDP on real ranks."""

import json
from pathlib import Path

import pytest

from byzflow_lightning import RobustDDP
from tests.lightning.model import Net
from tests.lightning.ranks import silence
from tests.lightning.run import fit, flat, fresh, identical, rank


class Flipped(Net):
    def training_step(self, batch, index):
        return super().training_step(batch, index) * (-10 if rank() == 2 else 1)


def main(arguments):
    silence()
    module = fresh(lambda: Flipped(norm=True))
    fit(module, {}, {"max_epochs": 2}, RobustDDP(f=1))
    outcome = {"identical": identical(flat(module), *module.buffers()), "accuracy": module.accuracy()}
    if rank() == 0:
        Path(arguments[0]).write_text(json.dumps(outcome))


@pytest.mark.smoke
def test_three_ranks_learn_beside_a_malicious_one(on_ranks):
    outcome = on_ranks(3, "test_smoke")
    assert outcome["identical"]
    assert outcome["accuracy"] > 0.8
