"""Three sites of two DDP ranks: `python -m tests.lightning.gossip_ranks FOLDER SCENARIO ADDRESS...`.

Each rank stores its model or its error.
"""

import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from pathlib import Path
from traceback import walk_stack

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LambdaCallback

from byzflow import GossipPeer
from byzflow_lightning import RobustDDP, RobustGossip
from tests.federation.loop_peers import WAIT_S, flatten_model
from tests.lightning.gossip_sites import QUIET, Batches, Plain
from tests.lightning.ranks import prepare_forks, silence_logs


class Failing(Plain):
    failing_rank = None

    def training_step(self, batch, batch_idx):
        if (self.global_rank, self.global_step) == (self.failing_rank, 6):
            raise ZeroDivisionError
        return super().training_step(batch, batch_idx)


def signal_when_waiting():
    def send_signal():
        main = threading.main_thread().ident
        while "call_peer" not in [frame.f_code.co_name for frame, _ in walk_stack(sys._current_frames()[main])]:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=send_signal, daemon=True).start()


def fit(scenario, peers, site, rank):
    torch.manual_seed(site)
    module = Failing(site)
    if scenario.startswith("rank") and site == 2:
        module.failing_rank = int(scenario[-1])
    if scenario == "own_loop":
        with GossipPeer(torch.nn.parallel.DistributedDataParallel(module), peers, rank, timeout=0.01):
            return None
    compression = "int4" if scenario == "compressed" else None
    callbacks = [RobustGossip(peers, site, timeout=0.01 if scenario == "alone" else WAIT_S, compression=compression)]
    if scenario == "sigterm":  # a scheduler signals all ranks, here while they wait for the other sites
        callbacks.insert(0, LambdaCallback(on_train_start=lambda *_: signal_when_waiting()))
    if scenario == "robust_ddp":
        callbacks.append(RobustDDP())
    epochs = -1 if scenario in ("healthy", "compressed") and site == 2 else 4
    settings = {"devices": 2, "strategy": "ddp", "enable_checkpointing": False, "val_check_interval": 2}
    Trainer(callbacks=callbacks, max_epochs=epochs, **settings, **QUIET).fit(
        module, Batches(2 * site + rank), Batches(9, 1)
    )
    return flatten_model(module).tolist()


def run_rank(folder, scenario, peers, site, rank, ended):
    names = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": 2, "LOCAL_WORLD_SIZE": 2, "GROUP_RANK": 0}
    os.environ |= {name: str(value) for name, value in names.items()} | {"TORCHELASTIC_RUN_ID": "tests"}
    dist.init_process_group("gloo", init_method=(folder / f"group{site}").as_uri(), rank=rank, world_size=2)
    silence_logs()
    logging.getLogger("byzflow").addHandler(logging.FileHandler(folder / f"{site}{rank}.log"))
    try:
        result = fit(scenario, peers, site, rank)
    except (Exception, SystemExit) as error:
        result = f"{type(error).__name__}: {error}"
    (folder / f"{site}{rank}.txt").write_text(str(result))
    if not scenario.startswith("rank"):  # as in plain DDP, a rank's exit is what ends a gradient's reduction
        ended.wait(WAIT_S)


if __name__ == "__main__":
    folder, scenario, *peers = sys.argv[1:]
    prepare_forks()
    context = multiprocessing.get_context("fork")
    sites = 3 if scenario in ("healthy", "compressed") or scenario.startswith("rank") else 1
    ended = context.Barrier(2 * sites)
    ranks = [
        context.Process(target=run_rank, args=(Path(folder), scenario, peers, site, rank, ended), daemon=True)
        for site in range(sites)
        for rank in range(2)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(WAIT_S)
    sys.exit(any(process.exitcode != 0 for process in ranks))
