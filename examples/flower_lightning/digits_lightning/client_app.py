"""The ClientApp: Lightning trains and validates the received model."""

from flwr.app import Context

from byzflow_flower.mods import chosen
from byzflow_lightning import client_app
from digits_lightning.task import Digits, Shard, flip_labels


def module(context: Context) -> Digits:
    return Digits(lr=float(context.run_config["learning-rate"]))


def datamodule(context: Context) -> Shard:
    node, run = context.node_config, context.run_config
    return Shard(int(node["partition-id"]), int(node["num-partitions"]), int(run["batch-size"]))


# The clients with partitions 0 to f - 1 use the attack that the run-config names.
app = client_app(
    module=module,
    datamodule=datamodule,
    trainer=lambda context: {"max_epochs": int(context.run_config["local-epochs"])},
    attack=chosen("attack"),
    f="f",
    poison=flip_labels,
)
