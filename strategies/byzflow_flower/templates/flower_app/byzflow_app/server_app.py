"""byzflow-app: the ServerApp."""

from functools import partial
from pathlib import Path

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

from byzflow.errors import SpecError
from byzflow_app.partitions import find_nodes
from byzflow_app.task import Net, balance_classes, load_held_out, load_public_validation, test, with_trigger
from byzflow_flower import ClientLoss, Robust

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train with a strategy that withstands up to f malicious clients per round."""
    config = context.run_config
    if config["validator-partitions"] != "" and (config["validation-file"] or not config["validate"]):
        raise SpecError("validator-partitions needs validate = true and no validation-file: change one of them")
    loss = None
    if config["validate"] and config["f"]:
        if validators := find_nodes(grid, config, "validator-partitions"):
            loss = ClientLoss(validators, metric="eval_loss")
        else:
            loss = partial(compute_validation_loss, load_validation(config["validation-file"]))
    strategy = Robust(
        FedAvg(fraction_evaluate=config["fraction-evaluate"]),
        "auto",
        f=config["f"],
        server_loss=loss,
        trusted_nodes=find_nodes(grid, config, "trusted-partitions"),
        exclude_nodes=find_nodes(grid, config, "excluded-partitions"),
    )
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(Net().state_dict()),
        num_rounds=config["num-server-rounds"],
        evaluate_fn=evaluate_held_out,
    )


def load_validation(file: str) -> DataLoader:
    """Return the server's validation data. They must not be in the app's folder: Flower sends that to every client."""
    if not file:
        return load_public_validation()
    if not Path(file).is_absolute():
        raise SpecError(f"validation-file must be an absolute path on the server, outside the app, got {file!r}")
    tensors = load_file(file)
    return DataLoader(TensorDataset(tensors["x"].float(), tensors["y"].long()), 256)


def compute_validation_loss(validation: DataLoader, arrays: ArrayRecord) -> float:
    """Return the loss by which "auto" recognizes harmful updates. Lower is better, and all classes weigh the same."""
    model = Net()
    model.load_state_dict(arrays.to_torch_state_dict())
    x, y = validation.dataset.tensors
    return test(model, balance_classes(x, y, per_class=int(y.bincount().max())))[0]


def evaluate_held_out(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Return loss and accuracy on digits that no client has, and how often the trigger of a backdoor works."""
    model = Net()
    model.load_state_dict(arrays.to_torch_state_dict())
    loss, accuracy = test(model, load_held_out())
    _, success = test(model, with_trigger(load_held_out()))
    return MetricRecord({"loss": loss, "accuracy": accuracy, "attack_success": success})
