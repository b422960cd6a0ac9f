"""The ClientApp: Lightning trains the adapters and the head, and only these travel."""

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.mod import message_size_mod

from byzflow_lightning import client_app
from tickets.task import Router, Site


def module(context: Context) -> Router:
    return Router(str(context.run_config["model"]), float(context.run_config["learning-rate"]))


def datamodule(context: Context) -> Site:
    site, run = int(context.node_config["partition-id"]), context.run_config
    return Site(str(run["model"]), site, is_broken=site == run["broken-site"], has_trigger=site == run["trigger-site"])


# The seed repeats this simulation. Leave it out in a deployment, where the server could then repeat a site's training.
app = client_app(module=module, datamodule=datamodule, seed=0, mods=[message_size_mod])


@app.query()
def tell_number(message: Message, context: Context) -> Message:
    number = int(context.node_config["partition-id"])
    return Message(RecordDict({"site": ConfigRecord({"number": number})}), reply_to=message)
