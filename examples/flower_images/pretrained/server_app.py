"""The ServerApp: robust FedAvg, tested on images that no client has."""

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import Robust
from pretrained.task import new_layer, test

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    run = context.run_config
    name = str(run["model"])
    layer = new_layer(name)

    def evaluate(round: int, arrays: ArrayRecord) -> MetricRecord:
        layer.load_state_dict(arrays.to_torch_state_dict())
        return MetricRecord(test(layer, name))

    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=int(run["f"]))
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(layer.state_dict()),
        num_rounds=int(run["num-server-rounds"]),
        evaluate_fn=evaluate,
    )
