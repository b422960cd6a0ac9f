"""The ClientApp: trains with Opacus, within the site's budget. It has no evaluation, which would have no noise."""

from logging import INFO

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import log

from flower_private import task
from flower_private.budget import Budget

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Save the cost of the round, and then train."""
    budget, training = Budget.from_node_config(context.node_config), task.Training.from_run_config(context.run_config)
    epsilon = budget.spend(training.noise_multiplier, training.sample_rate, training.local_steps)
    log(INFO, "This site has spent epsilon=%.3f of %g, at delta=%g", epsilon, budget.max_epsilon, budget.delta)
    return train_and_reply(message, context, training)


def train_and_reply(message: Message, context: Context, training: task.Training) -> Message:
    """Return the trained model. The loss and the true number of examples stay here: they have no noise."""
    model = task.make_model()
    model.load_state_dict(message.content.array_records["arrays"].to_torch_state_dict())
    samples = task.load_site(int(context.node_config["partition-id"]), int(context.node_config["num-partitions"]))
    task.train(model, samples, training)
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": 1})})
    return Message(content, reply_to=message)
