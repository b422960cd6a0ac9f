"""The ClientApp: trains on this client's digits, with correct or flipped labels."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from byzflow_flower.digits.settings import CLIENT_SIDE, Settings
from byzflow_flower.digits.task import client_data, flip_labels, make_model
from byzflow_flower.digits.task import train as fit
from byzflow_flower.mods import ClientAppCallable, Mod, byzantine, chosen, reveal_partition, wants_label_flip

app = ClientApp()


def attack(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Let the malicious clients attack."""
    f = Settings.from_run_config(context.run_config).malicious
    return byzantine(chosen("attack", CLIENT_SIDE), f=f)(message, context, call_next)


# The outer mod adds the node's partition to each reply. Node ids are random, and the server must know whose replies an
# omniscient attack replaces. The inner mod makes the clients with the first partitions malicious.
MODS: list[Mod] = [reveal_partition, attack]


@app.train(mods=MODS)
def train(message: Message, context: Context) -> Message:
    """Train the received model for some local epochs. A malicious client may use flipped labels."""
    settings = Settings.from_run_config(context.run_config)
    partition, clients = int(context.node_config["partition-id"]), int(context.node_config["num-partitions"])
    sent, config = message.content.array_records["arrays"], message.content.config_records["config"]

    model = make_model(settings.seed)
    model.load_state_dict(sent.to_torch_state_dict())
    x, y = client_data(partition, clients, settings.dirichlet_alpha, settings.seed)
    if wants_label_flip(message):
        y = flip_labels(y)
    loss = fit(
        model,
        (x, y),
        epochs=settings.local_epochs,
        lr=settings.learning_rate,
        batch=settings.batch_size,
        # The order of the samples: new in every round, but the same when the run is repeated.
        seed=(settings.seed, 2, int(config["server-round"]), partition),  # type: ignore[arg-type]
    )

    arrays = ArrayRecord(model.state_dict())
    metrics = MetricRecord({"train-loss": loss, "num-examples": len(y)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)
