"""The ServerApp: robust FedAvg, with the accuracy on held-out digits after each round."""

from collections.abc import Callable

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp

from byzflow_flower.digits.settings import Settings
from byzflow_flower.digits.task import evaluate, load, make_model
from byzflow_flower.grids.attacked import AttackedGrid, check_attack_happened, first_partitions
from byzflow_flower.robust.strategy import Robust

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train with the settings of the run-config. Flower's log shows accuracies and audits."""
    run_federation(grid, Settings.from_run_config(context.run_config))


def run_federation(grid: Grid, settings: Settings, on_accuracy: Callable[[float], None] | None = None) -> Robust:
    """Train over `grid` and return the strategy, with its audit.

    `on_accuracy` is called with the accuracy of the untrained model, and then with that after each round.
    """
    _, test = load(settings.seed)

    def evaluate_accuracy(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        model = make_model(settings.seed)
        model.load_state_dict(arrays.to_torch_state_dict())
        loss, accuracy = evaluate(model, test)
        if on_accuracy is not None:
            on_accuracy(accuracy)
        return MetricRecord({"accuracy": accuracy, "loss": loss})

    strategy = settings.make_strategy()
    if settings.forges_replies:
        grid = AttackedGrid(grid, settings.attack, nodes=first_partitions(settings.malicious), against=strategy)
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(make_model(settings.seed).state_dict()),
        num_rounds=settings.num_server_rounds,
        evaluate_fn=evaluate_accuracy,
    )
    check_attack_happened(grid)
    return strategy
