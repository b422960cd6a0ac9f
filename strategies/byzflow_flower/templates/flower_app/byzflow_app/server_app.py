"""byzflow-app: the ServerApp."""

from pathlib import Path

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from safetensors.torch import load_file
from torch import Tensor
from torch.nn.functional import cross_entropy

from byzflow import ValidationLoss
from byzflow.errors import SpecError
from byzflow_app.partitions import find_nodes, list_partitions
from byzflow_app.task import Net, load_held_out, load_public_validation, test, with_trigger
from byzflow_flower import ClientLoss, Robust

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train with a strategy that withstands a minority of malicious clients."""
    config = context.run_config
    if config["validator-partitions"] != "" and (config["validation-file"] or not config["validate"]):
        raise SpecError("validator-partitions needs validate = true and no validation-file: change one of them")
    loss = None
    if validators := find_nodes(grid, config, "validator-partitions"):
        loss = ClientLoss(validators, metric="eval_loss")
    elif config["validate"]:  # the clients' own training loss, on samples like their pooled data
        loss = ValidationLoss(Net(), load_validation(config["validation-file"]), cross_entropy)
    excluded = find_nodes(grid, config, "excluded-partitions")
    # A checkpoint finds a simulation's new ids by these names. Registered ids need none.
    names = [f"partition {partition}" for partition in list_partitions(config, "excluded-partitions")]
    strategy = Robust.from_run_config(
        FedAvg(fraction_evaluate=config["fraction-evaluate"]),
        config,
        server_loss=loss,
        trusted_nodes=find_nodes(grid, config, "trusted-partitions"),
        exclude_nodes=excluded,
        node_names=dict(zip(excluded, names, strict=False)) or None,
    )
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(Net().state_dict()),
        num_rounds=config["num-server-rounds"],
        evaluate_fn=evaluate_held_out,
    )


def load_validation(file: str) -> tuple[Tensor, Tensor]:
    """Return the server's validation data. They must not be in the app's folder: Flower sends that to every client."""
    if not file:
        return load_public_validation()
    if not Path(file).is_absolute():
        raise SpecError(f"validation-file must be an absolute path on the server, outside the app, got {file!r}")
    tensors = load_file(file)
    return tensors["x"].float(), tensors["y"].long()


def evaluate_held_out(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Return loss and accuracy on digits that no client has, and how often the trigger of a backdoor works."""
    model = Net()
    model.load_state_dict(arrays.to_torch_state_dict())
    loss, accuracy = test(model, load_held_out())
    _, success = test(model, with_trigger(load_held_out()))
    return MetricRecord({"loss": loss, "accuracy": accuracy, "attack_success": success})
