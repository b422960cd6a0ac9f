"""The digits client, which also mixes its model with its neighbours' models, by the run-config's aggregator."""

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from byzflow_flower import byzantine, mix
from byzflow_flower.digits import client_app as digits
from byzflow_flower.mods import ClientAppCallable, send

app = ClientApp()


def attack(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Apply the run-config's `attack` to the client's own step."""
    spec = str(context.run_config["attack"])
    return call_next(message, context) if spec == "none" else send(spec)(message, context, call_next)


app.train(mods=[byzantine(attack, f="f")])(digits.train)


@app.query("mix")
def mix_neighbours(message: Message, context: Context) -> Message:
    """Mix with the run-config's aggregator. For a fixed one, use `gossip_client(app, "auto", f=1)`."""
    return mix(message, str(context.run_config["aggregator"]), f=int(context.run_config["f"]), context=context)
