"""`replay_every` on the second device, whose process group takes no tensor of the CPU."""

import json

import pytest

from tests.lightning.conftest import run_ranks
from tests.lightning.replays import NOTICES
from tests.second_device import DEVICE, SIMULATED_DEVICE


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.skipif(DEVICE != SIMULATED_DEVICE, reason="its ranks share the simulated device")
def test_replays_name_only_a_faulty_device(tmp_path):
    run_ranks(tmp_path, 3, "tests.devices.rank_replays", str(tmp_path / "out.json"))
    reports = json.loads((tmp_path / "out.json").read_text())
    healthy = reports.pop("healthy")
    assert (healthy["replays"], healthy["reports"], healthy["notices"]) == (50, [], [])
    assert reports.pop("dtypes") == [[[True, 10, 0]] * 2] * 3
    for comparison in reports.pop("sharded").values():
        assert (comparison["is_equal"], comparison["healthy"]["findings"]) == (True, [])
        assert comparison["faulty"]["findings"] == [[2, "suspect"]]
    for name, comparison in reports.items():
        assert (comparison["is_equal"], comparison["reports"], comparison["named"]) == (True, [], [2]), name
        assert len(comparison["notices"]) == (name in NOTICES), name
