"""Arrays that start with Inf: masks stay, and statistics get the values of the clients that have seen data."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from byzflow_flower import AttackedGrid, GossipStrategy, LocalGrid, Robust, gossip_client, reveal_partition

pytestmark = pytest.mark.medium
MASK = np.array([1, -np.inf], np.float32)
START = {
    "weight": np.ones(3, np.float32),
    "mask": MASK,
    "lowest": np.array(np.inf, np.float32),
    "norm.running_var": np.full(2, np.inf, np.float32),
}


def to_record(arrays):
    return ArrayRecord({name: Array(np.asarray(values, np.float32)) for name, values in arrays.items()})


def make_client(train):
    app = ClientApp(mods=[reveal_partition])

    @app.train()
    def _(message, context):
        arrays = train({name: array.numpy() for name, array in message.content["arrays"].items()})
        content = {"arrays": to_record(arrays), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    return app


def observe(value):
    return lambda arrays: arrays | {"weight": arrays["weight"] + 0.1, "lowest": value, "norm.running_var": [2, 3]}


def fill(value):
    return lambda arrays: {name: np.full_like(values, value) for name, values in arrays.items()}


def run(strategy, trainers, rounds=2, wrap=lambda grid: grid):
    grid = wrap(LocalGrid({node: make_client(train) for node, train in enumerate(trainers, 1)}))
    return {name: array.numpy() for name, array in strategy.start(grid, to_record(START), rounds).arrays.items()}


@pytest.mark.parametrize("strategy", [FedAvg, FedAdam])
@pytest.mark.parametrize("fifth", [observe(np.inf), fill(1e30), fill(np.nan)], ids=["no data", "huge", "nan"])
def test_statistics_leave_inf_and_a_mask_stays(strategy, fifth):
    end = run(Robust(strategy(fraction_evaluate=0.0), f=1), [*map(observe, (4, 5, 5, 6)), fifth])
    assert end["lowest"] == 5
    assert end["norm.running_var"] == pytest.approx([2, 3])
    assert np.array_equal(end["mask"], MASK)
    assert (end["weight"] > 1).all()


def test_the_plain_mean_averages_them():
    assert run(Robust(FedAvg(fraction_evaluate=0.0), "mean"), map(observe, (1, 2, 6)))["lowest"] == 3


def test_a_simulated_attack_still_runs():
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "mean")
    end = run(strategy, map(observe, (1, 2, 6)), 1, lambda grid: AttackedGrid(grid, "ipm(tau=50)", f=1))
    assert (end["weight"] < 1).all()


@pytest.mark.parametrize("subtracts", [True, False], ids=["nan", "zeros"])
def test_the_difference_of_a_mask_changes_nothing(subtracts):
    class Subtracting(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            self.model = arrays
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            step, metrics = super().aggregate_train(server_round, replies)
            return to_record({name: self.model[name].numpy() - step[name].numpy() for name in step}), metrics

    def train(arrays):
        return fill(0)(arrays) | {"weight": np.full(3, 0.25), "mask": [0, np.nan if subtracts else 0]}

    end = run(Robust(Subtracting(fraction_evaluate=0.0), differences="*", strategy_metrics="median"), [train] * 3)
    assert np.array_equal(end["mask"], MASK)
    assert end["weight"] == pytest.approx(0.5)


def test_they_stay_buffers_after_a_resume(tmp_path):
    run(Robust(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path), [observe(0)] * 5, 1)
    end = run(Robust(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path), map(observe, (1, 2, 3, 7, 9)), 2)
    assert end["lowest"] == 3


def test_gossip_reports_the_nodes_median():
    apps = {node: make_client(observe(node)) for node in range(1, 6)}
    for app in apps.values():
        gossip_client(app, f=1)
    start = to_record({name: values for name, values in START.items() if name != "mask"})
    assert GossipStrategy("complete", 5).start(LocalGrid(apps), start, 2).arrays["lowest"].numpy() == 3
