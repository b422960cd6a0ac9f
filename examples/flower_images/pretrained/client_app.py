"""The ClientApp: each client trains the last layer on its own images."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from pretrained.task import new_layer, part, train

app = ClientApp()


@app.train()
def fit(message: Message, context: Context) -> Message:
    run, node = context.run_config, context.node_config
    name = str(run["model"])
    layer = new_layer(name)
    layer.load_state_dict(message.content["arrays"].to_torch_state_dict())
    own = part(name, int(node["partition-id"]), int(node["num-partitions"]))
    loss = train(layer, own, int(run["local-steps"]), float(run["learning-rate"]))
    metrics = MetricRecord({"train-loss": loss, "num-examples": len(own[1])})
    return Message(RecordDict({"arrays": ArrayRecord(layer.state_dict()), "metrics": metrics}), reply_to=message)
