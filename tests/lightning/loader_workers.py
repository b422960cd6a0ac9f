"""A script that trains at each entry point with `num_workers=1` and the default context, and prints the outcomes.

It runs as `__main__`, as a user's does: its classes go to a pool by value, and to a loader's workers by name.
This process is rank 0, and peer 0. The two others are its forks, so their loaders fork too, which saves their imports.
"""

import json
import multiprocessing
import os
import signal
import sys
import traceback
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import patch

import lightning.pytorch as pl
import torch
import torch._dynamo  # or each loader worker would import it for the Trainer's optimizer
import torch.distributed as dist
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg
from torch import nn
from torch.utils.data import DataLoader, Dataset, default_collate, get_worker_info

import byzflow
from byzflow.common.torch_internals import set_signal_at_death_of_parent
from byzflow.federation import Checkpoint, Supervision, VirtualNode
from byzflow_flower import LocalGrid, Robust
from byzflow_lightning import (
    AttackedDDP,
    GossipTraining,
    RankWatch,
    RobustDDP,
    RobustDDPStrategy,
    RobustGossip,
    RobustReducer,
    VirtualWorkers,
    client_app,
    collect_trained_arrays,
)
from tests.flower.federation import make_grid_from_update
from tests.lightning.ranks import prepare_forks, silence_logs
from tests.ports import free_port

if TYPE_CHECKING:
    from typing import Any as Unknown

RANKS, SAMPLES, BATCH_SIZE = 3, 24, 8
QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}


def keep_batch(batch: Unknown) -> Unknown:
    """A poison with hints that cannot be evaluated."""
    return batch


class Samples(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return torch.arange(4.0).roll(index) / 4, index % 2


def make_loader(**options):
    return DataLoader(Samples(), BATCH_SIZE, num_workers=1, **options)


class Data(pl.LightningDataModule):
    def collate(self, samples):
        assert get_worker_info() is not None
        assert self.trainer.current_epoch >= 0  # a worker has the Trainer, as without byzflow
        return default_collate(samples)

    def train_dataloader(self):
        return make_loader(collate_fn=self.collate)

    val_dataloader = train_dataloader


class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.layer = nn.Linear(4, 2)

    def forward(self, x):
        return self.layer(self.frozen(x))

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch, index):
        self.log("loss", self.training_step(batch, index))

    def configure_optimizers(self):
        return torch.optim.SGD(self.layer.parameters(), lr=0.1)


def check_trained(weight):
    assert weight.isfinite().all()
    assert not weight.equal(Net().layer.weight)


def fit(*callbacks, make_data=Data, **options):
    net = Net()
    trainer = pl.Trainer(accelerator="cpu", max_epochs=2, callbacks=list(callbacks), **QUIET, **options)
    trainer.fit(net, make_data())
    check_trained(net.layer.weight)


def answer_messages(jobs=None, **options):
    app = client_app(
        module=lambda context: Net(),
        datamodule=lambda context: Data(),
        trainer={"max_epochs": 2},
        count=lambda batch: len(batch[0]),
        **options,
    )
    content = RecordDict({"arrays": collect_trained_arrays(Net()), "config": ConfigRecord({"proximal-mu": 0.1})})
    with LocalGrid({2: app}, jobs=jobs) as grid:
        for kind in ("train", "evaluate"):
            (reply,) = grid.send_and_receive([Message(content, 2, kind)])
            assert not reply.has_error(), reply.error.reason
            assert reply.content["metrics"]["num-examples"] == SAMPLES


def train_by_gossip(**options):
    history = GossipTraining(Net(), [Data(), Data()], "complete", "mean", **options).train(4)
    assert [report.errors for report in history if report.errors] == []
    return history[-1].round


def resume_gossip(folder):
    assert [train_by_gossip(checkpoint=Checkpoint(folder, resume=resumes)) for resumes in (False, True)] == [3, 7]


def train_federation(backend=None):
    nodes = [VirtualNode(byzflow.LearnerNode, k, "train", args=(nn.Linear(4, 2), make_loader())) for k in range(2)]
    federation = byzflow.Federation(nodes, "complete", "mean", begin="copy", supervision=Supervision(backend=backend))
    assert [report.errors for report in federation.train(2)] == [{}, {}]


def validate_at_server(pool=None):
    net = nn.Linear(4, 2)
    server = byzflow.RobustServer(
        f=1, server_loss=byzflow.ValidationLoss(net, make_loader(), nn.functional.cross_entropy), pool=pool
    )
    start = net.state_dict()
    updates = {k: {name: array + 0.01 * k for name, array in start.items()} for k in range(1, 6)}
    assert not server.aggregate(updates, start=start).rejected


def validate_in_flower(pool=None):
    net = nn.Linear(4, 2)
    strategy = Robust(
        FedAvg(fraction_evaluate=0.0),
        server_loss=byzflow.ValidationLoss(net, make_loader(), nn.functional.cross_entropy),
        pool=pool,
    )
    grid = make_grid_from_update(lambda sent, place: {name: array + 0.01 * place for name, array in sent.items()})
    strategy.start(grid, ArrayRecord(net.state_dict()), num_rounds=1)
    assert len(strategy.audit[0].weights) == 5


def train_in_own_loop(net, wrapper, after_epoch=lambda: None):
    optimizer = net.configure_optimizers()
    for x, y in make_loader():
        optimizer.zero_grad()
        nn.functional.cross_entropy(wrapper(x), y).backward()
        optimizer.step()
    after_epoch()
    check_trained(net.layer.weight)


def reduce_in_own_loop():
    net = Net()
    model = nn.parallel.DistributedDataParallel(net)
    RobustReducer("median", f=1).attach(model)
    train_in_own_loop(net, model)


def mix_in_own_loop(peers, rank):
    net = Net()
    with byzflow.GossipPeer(net, peers, rank) as peer:
        train_in_own_loop(net, net, peer.mix)


def run_all(runs):
    outcomes = {}
    for name, run in runs.items():
        try:
            run()
            outcomes[name] = "trained"
        except Exception:
            outcomes[name] = traceback.format_exc()
    return outcomes


def run_together(rank, addresses, folder):
    """Run as a peer, and then as a rank. An error ends the program, since the others would wait."""
    set_signal_at_death_of_parent(signal.SIGKILL)
    mix_in_own_loop(addresses[0], rank)
    fit(RobustGossip(addresses[1], rank))
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS, "GROUP_RANK": 0}
    variables |= {"TORCHELASTIC_RUN_ID": "tests", "MASTER_ADDR": "localhost", "MASTER_PORT": 0}
    with patch.dict(os.environ, {name: str(value) for name, value in variables.items()}):
        dist.init_process_group("gloo", init_method=f"file://{folder / 'group'}", rank=rank, world_size=RANKS)
        # Without `Data`, since no worker can load a Trainer with torch's DDP, which needs its process group.
        fit_on_ranks = partial(fit, make_data=make_loader, devices=RANKS, strategy="ddp")
        fit_on_ranks(RobustDDP())
        fit_on_ranks(strategy=RobustDDPStrategy())
        fit_on_ranks(AttackedDDP(ranks=[0], poison=keep_batch), RobustDDP())
        fit_on_ranks(RankWatch())
        reduce_in_own_loop()
        dist.destroy_process_group()


def main(folder):
    silence_logs()
    prepare_forks()
    addresses = [[f"127.0.0.1:{free_port()}" for _ in range(RANKS)] for _ in range(2)]
    fork = multiprocessing.get_context("fork")
    others = [fork.Process(target=run_together, args=(rank, addresses, folder)) for rank in range(1, RANKS)]
    for process in others:
        process.start()
    try:
        run_together(0, addresses, folder)
    except BaseException:
        for process in others:
            process.kill()
        raise
    for process in others:
        process.join()
    outcomes = run_all(
        {
            "client_app": answer_messages,
            "client_app with a seed": partial(answer_messages, seed=0, keep_optimizer=True),
            "client_app on a pool": partial(answer_messages, jobs=1),
            "GossipTraining": partial(resume_gossip, folder / "gossip"),
            "GossipTraining on a pool": partial(train_by_gossip, supervision=Supervision(backend="process:")),
            "Federation": train_federation,
            "Federation on a pool": partial(train_federation, "process:"),
            "VirtualWorkers": lambda: fit(VirtualWorkers(4, 1, "sign_flip")),
            "VirtualWorkers on a pool": lambda: fit(VirtualWorkers(4, 1, pool="process:")),
            "Robust": validate_in_flower,
            "Robust on a pool": partial(validate_in_flower, "process:"),
            "RobustServer": validate_at_server,
            "RobustServer on a pool": partial(validate_at_server, "process:"),
        }
    )
    report = {
        "outcomes": outcomes,
        "exit codes": [process.exitcode for process in others],
        "start method": multiprocessing.get_start_method(),
    }
    (folder / "report.json").write_text(json.dumps(report))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
