"""`replay_every` on the second device, whose process group takes no tensor of the CPU."""

import json

import pytest

from tests.lightning.conftest import run_ranks
from tests.lightning.test_replay import NOTICES
from tests.second_device import DEVICE, NAME


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.skipif(DEVICE != NAME, reason="its ranks share the simulated device")
def test_replays_name_only_a_faulty_device(tmp_path):
    run_ranks(tmp_path, 3, "tests.devices.rank_replays", str(tmp_path / "out.json"))
    found = json.loads((tmp_path / "out.json").read_text())
    healthy = found.pop("healthy")
    assert (healthy["replays"], healthy["reports"], healthy["notices"]) == (50, [], [])
    assert found.pop("dtypes") == [[[True, 10, 0]] * 2] * 3
    for twins in found.pop("sharded").values():
        assert (twins["is_equal"], twins["healthy"]["findings"]) == (True, [])
        assert twins["faulty"]["findings"] == [[2, "suspect"]]
    for name, twins in found.items():
        assert (twins["is_equal"], twins["reports"], twins["named"]) == (True, [], [2]), name
        assert len(twins["notices"]) == (name in NOTICES), name
