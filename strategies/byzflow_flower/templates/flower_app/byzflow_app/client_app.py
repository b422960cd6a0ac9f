"""byzflow-app: the ClientApp."""

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from byzflow_app.task import Net, choose_validation, load_data, with_trigger
from byzflow_app.task import test as test_fn
from byzflow_app.task import train as train_fn
from byzflow_flower import byzantine
from byzflow_flower.mods import chosen, wants_backdoor

# The first `malicious` clients run the run-config's `attack`. Remove the mod from an app that is not for tests.
app = ClientApp(mods=[byzantine(chosen("attack"), f="malicious")])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the model on local data."""
    model = Net()
    model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
    loader, _ = load_data(
        context.node_config["partition-id"], context.node_config["num-partitions"], context.run_config["batch-size"]
    )
    if wants_backdoor(msg):  # a malicious client, for tests
        loader = with_trigger(loader, share=0.5)
    loss = train_fn(model, loader, context.run_config["local-epochs"], context.run_config["learning-rate"])
    metrics = MetricRecord({"train_loss": loss, "num-examples": len(loader.dataset)})
    site = ConfigRecord({"partition-id": context.node_config["partition-id"]})  # the verdict shows it
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics, "site": site})
    return Message(content=content, reply_to=msg)


@app.evaluate()
def evaluate(msg: Message, context: Context) -> Message:
    """Evaluate the model on local data."""
    model = Net()
    model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
    training, loader = load_data(
        context.node_config["partition-id"], context.node_config["num-partitions"], context.run_config["batch-size"]
    )
    if msg.content["config"].get("robust-validation"):  # the validators' samples should resemble all clients' data
        loader = choose_validation(training)
    loss, accuracy = test_fn(model, loader)
    metrics = MetricRecord({"eval_loss": loss, "eval_acc": accuracy, "num-examples": len(loader.dataset)})
    return Message(content=RecordDict({"metrics": metrics}), reply_to=msg)


@app.query()
def report_partition(msg: Message, context: Context) -> Message:
    """Tell the server of a simulation which partition this node has."""
    metrics = MetricRecord({key: int(context.node_config[key]) for key in ("partition-id", "num-partitions")})
    return Message(content=RecordDict({"metrics": metrics}), reply_to=msg)
