"""Run by three ranks on the second device: `python -m tests.lightning.ranks 3 tests.devices.rank_replays FILE`."""

import json
from pathlib import Path

from benchmarks.lightning.faulty_device import Device
from byzflow_lightning import RobustReducer
from tests.lightning import replays
from tests.lightning.ranks import silence
from tests.lightning.run import rank
from tests.second_device.process_group import BACKEND

__all__ = ["BACKEND"]


def main(arguments):
    silence()
    found = replays.loops(["side effects", "SyncBatchNorm"]) | replays.trainers(["failed steps"])
    reducer = RobustReducer("mean", replay_every=1)
    with replays.observe() as seen, Device(rank(), rounds=True):
        replays.train_loop(replays.Net, reducer, 50)
    found["healthy"] = seen | {"replays": replays.count_replays(reducer)}
    if rank() == 0:
        Path(arguments[0]).write_text(json.dumps(found))
