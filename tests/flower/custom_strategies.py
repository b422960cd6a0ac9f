"""Subclasses of FedAvg that read each client's metrics."""

import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg


class MetricReadingFedAvg(FedAvg):
    def aggregate_train(self, server_round, replies):
        self.losses = [message.content["metrics"]["loss"] for message in replies]
        return super().aggregate_train(server_round, replies)

    def aggregate_evaluate(self, server_round, replies):
        self.accuracies = [message.content["metrics"]["accuracy"] for message in replies]
        return super().aggregate_evaluate(server_round, replies)


class StepNormalizedFedAvg(FedAvg):
    """Divides each update by the client's steps, as FedNova does."""

    def configure_train(self, server_round, arrays, config, grid):
        self.sent = arrays.to_numpy_ndarrays()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies]
        steps = np.array([content["metrics"]["steps"] for content in contents])
        shares = np.array([content["metrics"]["num-examples"] for content in contents], float)
        shares /= shares.sum()
        self.mean_steps = shares @ steps
        models = zip(*(content["arrays"].to_numpy_ndarrays() for content in contents), strict=True)
        arrays = [
            np.float32(sent + self.mean_steps * np.tensordot(shares / steps, np.array(layers) - sent, 1))
            for sent, layers in zip(self.sent, models, strict=True)
        ]
        return ArrayRecord(arrays), self.train_metrics_aggr_fn(contents, self.weighted_by_key)
