"""Trainings of Lightning in one process: client_app, VirtualWorkers and GossipTraining."""

import lightning.pytorch as pl
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg, FedProx

from byzflow import AttackNode
from byzflow_lightning import GossipTraining, VirtualWorkers, client_app

from .flower_tools import make_grid
from .lightning_tools import Scheduled, Slope, make_loader, make_trainer
from .tools import program


class Logged(Slope):
    def training_step(self, batch, index):
        self.log("steps", self.global_step + 1.0)
        self.log("constant", 1.0)
        return self(batch)

    def validation_step(self, batch, index):
        self.log("score", self(batch))


class Counting(Slope):
    def __init__(self):
        super().__init__()
        self.register_buffer("seen", torch.zeros(1))

    def training_step(self, batch, index):
        self.seen += 1
        return self.w.sum() * self.seen.item()


class Data(pl.LightningDataModule):
    def train_dataloader(self):
        return make_loader([1.0] * 8, batch_size=2)

    def val_dataloader(self):
        return make_loader([1.0, 2.0, 6.0], batch_size=2)


def run_client(module=Logged, strategy=FedAvg, rounds=1, evaluate=False, server=None, **options):
    """Return the model and the metrics of one client with four batches, under Flower's own strategy."""
    replies = {}

    def keep_metrics(contents, weighted_by):
        replies["evaluate" if "train" in replies and evaluate else "train"] = dict(contents[0]["metrics"])
        return contents[0]["metrics"]

    settings = {"min_train_nodes": 1, "min_evaluate_nodes": 1, "min_available_nodes": 1, **(server or {})}
    functions = {"train_metrics_aggr_fn": keep_metrics, "evaluate_metrics_aggr_fn": keep_metrics}
    app = client_app(module=lambda context: module(), datamodule=lambda context: Data(), **options)
    result = strategy(fraction_evaluate=float(evaluate), **settings, **functions).start(
        grid=make_grid(app, 1), initial_arrays=ArrayRecord(module().state_dict()), num_rounds=rounds
    )
    return {name: array.numpy() for name, array in result.arrays.items()} | replies


@program
def client_trains_one_epoch():
    return {
        "default": run_client(),
        "max_epochs": run_client(trainer={"max_epochs": 2}),
        "accumulation": run_client(trainer={"accumulate_grad_batches": 2}),
        "counters start again": run_client(rounds=2),
    }


@program
def client_limits_replace_the_one_epoch():
    stopping = pl.callbacks.EarlyStopping("constant", patience=2, check_on_train_epoch_end=True)
    return {
        "max_steps": run_client(trainer={"max_steps": 6}),
        "EarlyStopping": run_client(trainer={"callbacks": [stopping]}),
        "max_time": run_client(Stopping, trainer={"max_time": {"hours": 1}}),
        "max_steps, one epoch": run_client(trainer={"max_steps": 6, "max_epochs": 1}),
        "max_steps, any epochs": run_client(trainer={"max_steps": 6, "max_epochs": None}),
        "min_epochs": run_client(Stopping, trainer={"min_epochs": 3}),
    }


class Stopping(Logged):
    def on_train_epoch_end(self):
        self.trainer.should_stop = self.current_epoch >= 1


@program
def client_adds_the_proximal_term():
    server = {"proximal_mu": 2.0}
    return {
        "default": run_client(strategy=FedProx, server=server)["w"],
        "proximal=True": run_client(strategy=FedProx, server=server, proximal=True)["w"],
        "proximal=False": run_client(strategy=FedProx, server=server, proximal=False)["w"],
    }


@program
def client_reports_validation_on_request():
    default, asked = run_client(evaluate=True), run_client(trainer={"limit_val_batches": 1})
    return {"default": default, "score after training": "score" in default["train"], "limit_val_batches": asked}


@program
def client_optimizer_starts_again():
    return {
        "default": run_client(lambda: Slope(momentum=0.5), rounds=2)["w"],
        "keep_optimizer": run_client(lambda: Slope(momentum=0.5), rounds=2, keep_optimizer=True)["w"],
        "scheduler": run_client(Scheduled, rounds=2, keep_optimizer=True)["w"],
    }


@program
def client_sends_buffers_and_weights():
    return {
        "default": run_client(Counting, rounds=2),
        "received": run_client(Counting, rounds=2, buffers="received"),
        "local": run_client(Counting, rounds=2, buffers="local"),
        "deltas": run_client(Slope, rounds=2, deltas=True)["w"],
        "attack": run_client(Slope, attack="sign_flip", f=1)["w"],
    }


def train_workers(workers, values, steps=2, **options):
    module = Slope()
    make_trainer(max_steps=steps, callbacks=[workers], **options).fit(module, make_loader(values, len(values)))
    return {"w": module.w, "rejected": workers.aggregation.rejected}


@program
def virtual_workers_send_momenta():
    values = [1.0, 2.0, 4.5, 8.0, 30.0]
    return {
        "default": train_workers(VirtualWorkers(5), values),
        "momentum=0": train_workers(VirtualWorkers(5, momentum=0), values),
        "f=1": train_workers(VirtualWorkers(5, f=1), values),
        "clipping comes last": train_workers(VirtualWorkers(5, momentum=0), values, gradient_clip_val=5.0),
    }


@program
def virtual_workers_attack_and_fail():
    values = [100.0, 1.0, 2.0, 6.0]
    return {
        "attack": train_workers(VirtualWorkers(4, 1, "sign_flip", "mean", momentum=0), values),
        "poison": train_workers(VirtualWorkers(4, 1, None, "mean", momentum=0, poison=torch.neg), values),
        "NaN": train_workers(VirtualWorkers(3, 1, None, "median", momentum=0), [torch.nan, 2.0, 6.0]),
    }


def train_peers(module, *arguments, rounds=3, values=(1.0, 1.0, 1.0), **options):
    training = GossipTraining(module, [make_loader([value] * 4) for value in values], *arguments, **options)
    training.train(rounds=rounds)
    return [training[peer].learner.module.w for peer in range(len(values))]


@program
def gossip_optimizers_go_on():
    return {
        "plain": train_peers(Slope(), "complete", f=1),
        "steps": train_peers(Slope(), "complete", f=1, steps=2),
        "momentum": train_peers(Slope(momentum=0.9), "complete", f=1),
        "trainer=False": train_peers(Slope(momentum=0.9), "complete", f=1, trainer=False),
        "scheduler": train_peers(Scheduled(), "complete", f=1),
        "limit": train_peers(Slope(), "complete", f=1, trainer={"max_steps": 2}),
    }


@program
def gossip_mixes_with_neighbours():
    values = (1.0, 2.3, 4.9, 11.0)
    return {
        "ring": train_peers(Slope(), "ring", "mean", rounds=2, values=values),
        "default": train_peers(Slope(), f=1, rounds=2, values=values, attackers=[AttackNode("sign_flip(scale=9)")]),
    }
