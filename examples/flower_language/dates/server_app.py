"""The ServerApp: robust FedAvg of the adapters, tested on dates that no client has."""

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from byzflow import ValidationLoss
from byzflow_flower import Robust
from dates.task import dates, encode, load, set_adapters, test, written

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    run = context.run_config
    model, tokenizer, start = load(str(run["model"]))
    unseen = dates(100, seed=10_000)
    validation_loss = ValidationLoss(model, encode(tokenizer, dates(32, seed=20_000)))

    def evaluate(round: int, arrays: ArrayRecord) -> MetricRecord:
        set_adapters(model, arrays.to_torch_state_dict())
        return MetricRecord(test(model, tokenizer, unseen))

    strategy = Robust(FedAvg(fraction_evaluate=0.0), server_loss=validation_loss)
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(start),
        num_rounds=int(run["num-server-rounds"]),
        evaluate_fn=evaluate,
    )
    print("14 July 1989 =", written(model, tokenizer, "14 July 1989 ="), flush=True)
