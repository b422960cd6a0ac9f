"""Apps and their tests call the steps of a wrapped strategy, and use its attributes, in both APIs."""

import math
import pickle

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.common import EvaluateRes, ndarrays_to_parameters
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import FederationError
from byzflow_flower import Robust, legacy
from tests.flower.federation import make_grid, make_initial_model
from tests.flower.logs import list_warnings
from tests.flower.older_api import OK, START, StubClientProxy, make_client_manager, make_honest_result


def collect_replies_without_strategy(nodes, step):
    return nodes.send_and_receive(
        [Message(RecordDict({"arrays": make_initial_model()}), n, step) for n in nodes.get_node_ids()]
    )


@pytest.mark.parametrize("step", ["train", "evaluate"])
def test_replies_without_their_configure_call_raise_and_the_named_call_helps(step):
    nodes, strategy = make_grid(), Robust(FedAvg(), "auto", f=1)
    aggregate = getattr(strategy, f"aggregate_{step}")
    assert aggregate(1, []) == getattr(FedAvg(), f"aggregate_{step}")(1, [])
    with pytest.raises(FederationError, match=f"configure_{step}"):
        aggregate(1, iter(collect_replies_without_strategy(nodes, step)))
    getattr(strategy, f"configure_{step}")(1, make_initial_model(), ConfigRecord(), nodes)
    assert aggregate(1, iter(collect_replies_without_strategy(nodes, step))) not in (None, (None, None))


def test_replies_to_a_step_that_asked_nobody_get_a_warning(caplog):
    nodes, strategy = make_grid(), Robust(FedAvg(fraction_train=0.0), "auto", f=1)
    strategy.configure_train(1, make_initial_model(), ConfigRecord(), nodes)
    assert strategy.aggregate_train(1, collect_replies_without_strategy(nodes, "train")) == (None, None)
    assert "configure_train" in list_warnings(caplog)[-1]


def test_the_older_api_names_its_own_calls():
    strategy = legacy.Robust(older.FedAvg(), "auto", f=1)
    assert strategy.aggregate_fit(1, [], [Exception()]) == (None, {})
    with pytest.raises(FederationError, match="configure_fit"):
        strategy.aggregate_fit(1, [(StubClientProxy("1"), make_honest_result(ndarrays_to_parameters(START), 0))], [])
    with pytest.raises(FederationError, match="configure_evaluate"):
        strategy.aggregate_evaluate(1, [(StubClientProxy("1"), EvaluateRes(OK, 1.0, 10, {}))], [])


class BestAccuracyFedAvg(older.FedAvg):
    best = 0.0

    def aggregate_evaluate(self, server_round, results, failures):
        self.best = max(result.metrics["accuracy"] for _, result in results)
        return None, {"best": self.best}


def test_the_older_api_reads_and_sets_the_attributes_of_the_strategy():
    strategy = pickle.loads(pickle.dumps(legacy.Robust(BestAccuracyFedAvg(), "auto", f=1)))
    strategy.fraction_fit = 0.5
    assert (strategy.best, strategy.strategy.fraction_fit, strategy.num_fit_clients(20)[0]) == (0, 0.5, 10)
    assert not hasattr(strategy, "unknown")


def test_a_subclass_in_the_older_api_keeps_its_own_attributes():
    class RobustWithOwnAttribute(legacy.Robust):
        def __init__(self):
            super().__init__(BestAccuracyFedAvg(), "auto", f=1)
            self.best = "own"

    strategy = RobustWithOwnAttribute()
    strategy.fraction_fit = 0.5
    assert (strategy.best, strategy.strategy.best, strategy.strategy.fraction_fit) == ("own", 0, 0.5)


@pytest.mark.parametrize("loss", [None, math.nan, math.inf])
def test_the_older_api_needs_no_loss(loss):
    strategy = legacy.Robust(BestAccuracyFedAvg(), "auto", f=1)
    instructions = strategy.configure_evaluate(1, ndarrays_to_parameters(START), make_client_manager())
    results = [(client, EvaluateRes(OK, loss, 10, {"accuracy": 0.7})) for client, _ in instructions]
    assert strategy.aggregate_evaluate(1, results, [])[1]["best"] == strategy.best == 0.7
