"""Run by three ranks on the second device: `python -m tests.lightning.ranks 3 tests.devices.rank_replays FILE`."""

import json
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import torch
from torch import nn

from benchmarks.lightning.faulty_device import Device, SplitConvolution
from byzflow_lightning import RobustReducer
from tests.lightning import replays
from tests.lightning.rank_training import get_rank
from tests.lightning.ranks import silence_logs
from tests.second_device.process_group import BACKEND

__all__ = ["BACKEND"]


def make_cnn(dtype):
    layers = [nn.Unflatten(1, (4, 2, 2)), nn.Conv2d(4, 4, 3, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(16, 16)]
    return nn.Sequential(*layers).to(dtype)


def compare_healthy_runs(dtype):
    """Rank 1 has another algorithm for convolutions."""
    ddp = partial(replays.train_loop, partial(make_cnn, dtype), call=lambda model, x: model(x.to(dtype)))
    for train in (ddp, partial(replays.train_sharded, partial(replays.shard_by_fsdp2, dtype=dtype))):
        reducer = replays.make_auto_reducer(replay_every=1)
        with SplitConvolution() if get_rank() == 1 else nullcontext():
            is_equal = replays.is_true_on_all_ranks(
                train(reducer, steps=10) == train(replays.make_auto_reducer(), steps=10)
            )
        yield is_equal, replays.count_replays(reducer), replays.summarize_verdict(reducer).get("suspects")


def main(arguments):
    silence_logs()
    reports = replays.compare_replays_in_loops(["side effects", "SyncBatchNorm"]) | replays.compare_replays_in_trainers(
        ["failed steps"]
    )
    reducer = RobustReducer("mean", replay_every=1)
    with replays.capture_replay_reports() as observations, Device(get_rank(), rounds=True):
        replays.train_loop(replays.Net, reducer, 50)
    reports["healthy"] = observations | {"replays": replays.count_replays(reducer)}
    reports["sharded"] = replays.compare_sharded_setups(["float32", "policy"])
    reports["dtypes"] = [list(compare_healthy_runs(dtype)) for dtype in (torch.float32, torch.bfloat16, torch.float16)]
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports))
