"""Apps of Flower's Message API, and of its older API."""

import numpy as np
from flwr.app import MetricRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, SimpleClientManager
from flwr.server import strategy as older
from flwr.server.client_proxy import ClientProxy
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from byzflow_flower import AttackedGrid, ClientLoss, GossipStrategy, Robust, gossip_client, legacy

from .flower_tools import ACCURACIES, EXAMPLES, UPDATES, make_app, make_arrays, make_grid, reply, start, train
from .tools import program


@program
def default_aggregator_and_f():
    figures = {}
    for name, options in {"f=0": {"f": 0}, "f=1": {"f": 1}, "auto": {"f": "auto"}}.items():
        strategy = Robust(FedAvg(), **options)
        model = train(strategy)
        figures[name] = {"w": model, "f": strategy.f, "weights": strategy.audit[-1].weights}
    settings = {"aggregator": "trimmed_mean", "f": 1, "learning-rate": 0.1}
    return figures | {"run-config": train(Robust.from_run_config(FedAvg(), settings))}


@program
def server_optimizers_get_the_aggregate():
    return {
        "FedAvgM": train(Robust(FedAvgM(server_momentum=0.5), "median", f=1), rounds=3),
        "FedAdam": train(Robust(FedAdam(eta=0.1), "median", f=1), rounds=3),
        "momentum of each client": train(Robust(FedAvg(), "momentum | median", f=1), rounds=3),
    }


@program
def numbers_of_examples_count_only_on_request():
    return {
        "default": train(Robust(FedAvg(), "mean")),
        "as Flower": train(Robust(FedAvg(), "mean", examples_cap=1e9)),
        "examples_cap": train(Robust(FedAvg(), "mean", examples_cap=20)),
        "sizes": train(Robust(FedAvg(), f=1, sizes=dict(enumerate(EXAMPLES, 1)))),
    }


@program
def missing_clients_never_lower_f():
    figures = {}
    for name, updates in {
        "enough are left": [(1, 1), (2, 2), (9, 9), None, (np.nan, 0)],
        "one votes for no change": [(1, 1), (9, 9), None, None, None],
    }.items():
        strategy = Robust(FedAvg(), "trimmed_mean", f=1)
        model, audit = train(strategy, make_grid(make_app(updates))), strategy.audit[-1]
        rejected = {entry.node_id: entry.malformed for entry in audit.rejected}
        figures[name] = {"w": model, "votes": audit.votes, "rejected": sorted(rejected.items())}
    strategy = Robust(FedAvg(), "median", f=1, exclude_after=2)
    train(strategy, make_grid(make_app([*UPDATES[:4], [(0, 0), (0, 0)]])), rounds=3)
    return figures | {"excluded after each round": [audit.excluded for audit in strategy.audit]}


@program
def buffers_are_medians():
    app = ClientApp()

    @app.train()
    def train_with_buffers(message, context):
        k = context.node_config["partition-id"]
        buffers = {"bn.running_mean": [[1.0, 2.0, 4.0, 1e6][k]], "bn.num_batches_tracked": [[3, 5, 8, 999][k]]}
        return reply(message, {"num-examples": 10}, w=UPDATES[k], **buffers)

    figures = {}
    for name, options in {"default": {}, "server": {"buffers": "server"}}.items():
        first = make_arrays(w=[0.0, 0.0], **{"bn.running_mean": [0.5], "bn.num_batches_tracked": [1]})
        strategy = Robust(FedAdam(eta=0.1, fraction_evaluate=0.0), "trimmed_mean", f=1, **options)
        arrays = strategy.start(grid=make_grid(app, 4), initial_arrays=first, num_rounds=1).arrays
        figures[name] = {key: array.numpy() for key, array in arrays.items()}
    return figures


class Adding(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        self.model = arrays["w"].numpy()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        average, metrics = super().aggregate_train(server_round, replies)
        return make_arrays(w=self.model + average["w"].numpy()), metrics


@program
def clients_send_differences():
    app = ClientApp()

    @app.train()
    def send_difference(message, context):
        return reply(message, {"num-examples": 10}, w=UPDATES[context.node_config["partition-id"]])

    first = make_arrays(w=[100.0, -100.0])
    strategy = Robust(Adding(fraction_evaluate=0.0), "clamped_mean", f=1, differences="*")
    return {"model": strategy.start(grid=make_grid(app), initial_arrays=first, num_rounds=2).arrays["w"].numpy()}


@program
def reported_metrics_are_weighted_means():
    figures = {}
    for name, strategy in {"f=1": Robust(FedAvg(), f=1), "mean": Robust(FedAvg(), "mean")}.items():
        result = start(strategy)
        loss, accuracy = result.train_metrics_clientapp[1]["loss"], result.evaluate_metrics_clientapp[1]["accuracy"]
        figures[name] = {"loss": loss, "accuracy": accuracy}
    return figures


def weigh_accuracies(contents, weighted_by):
    metrics = [content["metrics"] for content in contents]
    examples = sum(each[weighted_by] for each in metrics)
    accuracy = sum(each[weighted_by] * each["accuracy"] for each in metrics) / examples
    return MetricRecord({"accuracy": accuracy, "examples": examples, "worst": min(m["accuracy"] for m in metrics)})


@program
def metric_function_gets_honest_values():
    return dict(start(Robust(FedAvg(evaluate_metrics_aggr_fn=weigh_accuracies), f=1)).evaluate_metrics_clientapp[1])


@program
def metric_function_with_a_false_number_of_examples():
    grid = make_grid(make_app(examples=[100] * 4 + [10**9], accuracies=[0.9] * 4 + [0.0]))
    result = start(Robust(FedAvg(evaluate_metrics_aggr_fn=weigh_accuracies), f=1), grid)
    return {name: result.evaluate_metrics_clientapp[1][name] for name in ("accuracy", "robust-accuracy")}


class Listing(FedAvg):
    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.models = [each.content["arrays"]["w"].numpy() for each in replies]
        self.losses = sorted(each.content["metrics"]["loss"] for each in replies)
        return super().aggregate_train(server_round, replies)

    def aggregate_evaluate(self, server_round, replies):
        replies = list(replies)
        self.accuracies = sorted(each.content["metrics"]["accuracy"] for each in replies)
        return super().aggregate_evaluate(server_round, replies)


@program
def own_steps_get_protected_replies():
    figures = {}
    for name, options in {"median": {"f": 1}, "mean": {}}.items():
        own = Listing()
        start(Robust(own, name, **options))
        models = sorted(model.tolist() for model in own.models)
        figures[name] = {"models": models, "losses": own.losses, "accuracies": own.accuracies}
    return figures


@program
def strategy_metrics_are_own_or_medians():
    figures, accuracies = {}, [*ACCURACIES[:4], 500.0]
    for way in ("", "own", "median"):
        strategy = Robust.from_run_config(own := Listing(), {"f": 1, "robust-strategy-metrics": way})
        start(strategy, make_grid(make_app(accuracies=accuracies)))
        figures[way or "default"] = {"losses": own.losses, "accuracies": own.accuracies}
    return figures


@program
def attacks_replace_the_first_nodes():
    attacks = ("sign_flip", "ipm", "alie")
    return {name: train(Robust(FedAvg(), "mean"), AttackedGrid(make_grid(clients=4), name, f=1)) for name in attacks}


@program
def gossip_keeps_a_model_for_each_client():
    app = make_app()
    gossip_client(app, "trimmed_mean", f=1)
    strategy = GossipStrategy("ring", nodes=5)
    result = train(strategy, make_grid(app), rounds=2)
    return {"result": result, "models": {node: model["w"].numpy() for node, model in strategy.models.items()}}


class Site(NumPyClient):
    def __init__(self, k):
        self.k = k

    def fit(self, parameters, config):
        return [parameters[-1] + UPDATES[self.k]], EXAMPLES[self.k], {"loss": 1 - ACCURACIES[self.k]}

    def evaluate(self, parameters, config):
        return 1 - ACCURACIES[self.k], EXAMPLES[self.k], {"accuracy": ACCURACIES[self.k]}


class InProcess(ClientProxy):
    get_properties = get_parameters = reconnect = None

    def fit(self, ins, timeout, group_id):
        return Site(int(self.cid) - 1).to_client().fit(ins)

    def evaluate(self, ins, timeout, group_id):
        return Site(int(self.cid) - 1).to_client().evaluate(ins)


def make_older_server(strategy):
    clients = SimpleClientManager()
    for number in range(1, 6):
        clients.register(InProcess(str(number)))
    server = Server(client_manager=clients, strategy=strategy)
    server.set_max_workers(1)  # the clients train in their order
    return server


def run_older_server(strategy, rounds=1):
    server = make_older_server(strategy)
    history, _ = server.fit(rounds, None)
    return {
        "w": parameters_to_ndarrays(server.parameters)[0],
        "loss": history.losses_distributed,
        "metrics": history.metrics_distributed,
    }


def make_older(kind=older.FedAvg, **options):
    return kind(initial_parameters=ndarrays_to_parameters([np.zeros(2)]), **options)


@program
def older_api_aggregates_updates():
    return {
        "f=1": run_older_server(legacy.Robust(make_older(), f=1)),
        "mean": run_older_server(legacy.Robust(make_older(), "mean")),
        "FedAvgM": run_older_server(legacy.Robust(make_older(older.FedAvgM, server_momentum=0.5), "median", f=1), 3),
    }


@program
def older_api_places_a_partial_reply():
    """The clients return one array, and the model has a personal one before it."""

    def train_second_array(first_size, **options):
        model = ndarrays_to_parameters([np.zeros(first_size), np.zeros(2)])
        inner = older.FedAvg(initial_parameters=model, fraction_evaluate=0.0)
        server = make_older_server(legacy.Robust(inner, "median", f=1, **options))
        server.fit(1, None)
        return parameters_to_ndarrays(server.parameters)

    return {"by its shape": train_second_array(3), "trained": train_second_array(2, trained=("1",))}


@program
def older_api_metric_function_gets_honest_values():
    def weigh(results):
        examples = sum(count for count, _ in results)
        return {"accuracy": sum(count * each["accuracy"] for count, each in results) / examples, "examples": examples}

    return run_older_server(legacy.Robust(make_older(evaluate_metrics_aggregation_fn=weigh), "median", f=1))


@program
def clients_validate():
    app = ClientApp()
    app.train()(make_app())

    @app.evaluate()
    def evaluate(message, context):
        assert message.content["config"]["robust-validation"]
        return reply(message, {"eval_loss": float(np.square(message.content["arrays"]["w"].numpy() - 9).sum())})

    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, server_loss=ClientLoss([1, 2]))
    train(strategy, make_grid(app), rounds=3)
    return {"excluded": list(strategy.audit[-1].exclusions), "problem": strategy.audit[-1].validation}
