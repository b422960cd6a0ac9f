"""The ClientApp: each client trains the adapters on dates of its own."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from dates.task import adapters, dates, load, set_adapters, train

SAMPLES = 200  # of each client

app = ClientApp()


@app.train()
def fit(message: Message, context: Context) -> Message:
    run = context.run_config
    model, tokenizer, _ = load(str(run["model"]))
    set_adapters(model, message.content["arrays"].to_torch_state_dict())
    own = dates(SAMPLES, seed=int(context.node_config["partition-id"]))
    loss = train(model, tokenizer, own, int(run["local-steps"]), int(run["batch-size"]), float(run["learning-rate"]))
    metrics = MetricRecord({"train-loss": loss, "num-examples": len(own)})
    return Message(RecordDict({"arrays": ArrayRecord(adapters(model)), "metrics": metrics}), reply_to=message)
