"""Train with `Robust`, `RobustServer` and `RobustDDP`, each beside one faulty participant."""

import lightning.pytorch as pl
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import LocalGrid, Robust
from byzflow_lightning import RobustDDP

ROUNDS = 12
app = ClientApp()


def compute_loss(model):
    return (model - 1).square().mean()


def train_locally(model, sender):
    return model + (-5 if sender == 0 else 0.2 + sender / 100) * (1 - model)


@app.train()
def train(message, context):
    model = train_locally(message.content["arrays"].to_torch_state_dict()["w"], context.node_id)
    content = {"arrays": ArrayRecord({"w": model}), "metrics": MetricRecord({"num-examples": 10})}
    return Message(RecordDict(content), reply_to=message)


def check_flower_training():
    def compute_validation_loss(arrays):
        return compute_loss(arrays.to_torch_state_dict()["w"])

    files = {"audit_file": "flower.jsonl", "checkpoint": "flower"}
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, server_loss=compute_validation_loss, **files)
    result = strategy.start(LocalGrid(dict.fromkeys(range(5), app)), ArrayRecord({"w": torch.zeros(4)}), ROUNDS)
    assert compute_validation_loss(result.arrays) < 0.05
    assert byzflow.make_verdict(strategy).suspects == ["node 0"]


def check_robust_server_training():
    server = byzflow.RobustServer(f=1, server_loss=compute_loss, audit_file="server.jsonl")
    model = torch.zeros(4)
    for _ in range(ROUNDS):
        model = server.aggregate({f"site {k}": train_locally(model, k) for k in range(5)}, start=model).value
        server.load_state_dict(server.state_dict())
    assert compute_loss(model) < 0.05
    assert byzflow.make_verdict("server.jsonl").suspects == ["site 0"]


class ModuleWithNanRank(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = torch.nn.Parameter(torch.zeros(4))

    def training_step(self, batch, index):
        return compute_loss(self.model) * (torch.nan if self.global_rank == 2 else 1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def check_lightning_training():
    module = ModuleWithNanRank()
    robust = RobustDDP("auto", f=1)
    trainer = pl.Trainer(accelerator="cpu", strategy="ddp_fork", devices=3, max_epochs=1, callbacks=[robust])
    trainer.fit(module, torch.utils.data.DataLoader(range(3 * ROUNDS)))
    assert compute_loss(module.model) < 0.05
    (suspect,) = byzflow.make_verdict(robust).suspects
    assert suspect.startswith("rank 2")


if __name__ == "__main__":
    check_lightning_training()
    check_flower_training()
    check_robust_server_training()
