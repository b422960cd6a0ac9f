"""What clients report: exact for the app's metric functions, and protected for the wrapped strategy."""

import math
import random
import re
import runpy
from dataclasses import replace
from logging import NOTSET, disable
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.server import strategy as older
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg, FedMedian

from byzflow.errors import FederationError
from byzflow_flower import Robust
from byzflow_flower.robust.replies.claims import protect_claims
from tests.flower import comparison
from tests.flower.comparison import StrategyAndClients, run_app
from tests.flower.federation import (
    CLIENTS,
    is_untrained,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.flower.unreliable_grids import GridWithLostReplies

PROGRAMS = Path(__file__).parents[1] / "data" / "inputs" / "programs"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "name", ["strategy_that_reads_local_steps", "older_api_metric_function", "frozen_copy_of_a_layer"]
)
def test_a_users_program_gets_the_right_result(name):
    try:
        with pytest.raises(SystemExit) as end:
            runpy.run_path(str(PROGRAMS / f"{name}.py"))
    finally:
        disable(NOTSET)
    assert not end.value.code


def make_irregular_metrics(client):
    """Each client has other names, lengths and types, and one has much more data."""
    values = {"found": 8 * (client < 3), "auc": math.nan if client == 2 else 0.5, "curve": [0.5] * client}
    return values | {
        f"class-{client}": 2**62 + 1,
        "site": f"{client}, a site",
        "raw": bytes([client]),
        "ok": client > 2,
    }


def wrap_with_irregular_metrics(client_fn):
    return lambda arrays, config, client: (
        client_fn(arrays, config, client)[0],
        20_000 if client else 40,
        make_irregular_metrics(client),
    )


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "kind", ["FedAvg", "FedMedian", "in a wrapper", "older FedAvg", "older FedMedian", "older, in a wrapper"]
)
def test_metric_functions_get_what_each_client_sent_and_odd_metrics_cost_no_update(kind):
    calls = []

    def record_metrics(results):
        calls.append(sorted(((n, sorted(metrics.items())) for n, metrics in results), key=str))
        return {"clients": len(results)}

    def record_message_metrics(contents, key):
        values = [{**content["metrics"], **content["info"]} for content in contents]
        return MetricRecord(
            record_metrics([(own.pop(key), {n: v for n, v in own.items() if n != "loss"}) for own in values])
        )

    new = {"train_metrics_aggr_fn": record_message_metrics, "evaluate_metrics_aggr_fn": record_message_metrics}
    old = {"fit_metrics_aggregation_fn": record_metrics, "evaluate_metrics_aggregation_fn": record_metrics}
    strategy = {
        "FedAvg": FedAvg(**new),
        "FedMedian": FedMedian(**new),
        "in a wrapper": DifferentialPrivacyClientSideFixedClipping(FedAvg(**new), 0.0, 1.0, CLIENTS),
        "older FedAvg": older.FedAvg(**old),
        "older FedMedian": older.FedMedian(**old),
        "older, in a wrapper": older.DifferentialPrivacyClientSideFixedClipping(older.FedAvg(**old), 0.0, 1.0, CLIENTS),
    }[kind]
    (result,) = run_app(
        StrategyAndClients(
            lambda: strategy,
            wrap_with_irregular_metrics(comparison.fit_client),
            wrap_with_irregular_metrics(comparison.evaluate_client),
        ),
        1,
        f=2,
    )
    sent = sorted(
        ((20_000 if client else 40, sorted(make_irregular_metrics(client).items())) for client in range(CLIENTS)),
        key=str,
    )
    assert str(calls) == str([sent, sent])  # NaN differs from itself
    assert result["train"]["clients"] == CLIENTS
    np.testing.assert_allclose(
        result["model"][0], run_app(StrategyAndClients(FedAvg), 1, f=2)[0]["model"][0], atol=1e-6
    )
    assert {record_metrics, record_message_metrics} & set(
        filter(callable, vars(getattr(strategy, "strategy", strategy)).values())
    )


@pytest.mark.parametrize("lie", [{}, {"correct": "many"}, {"correct": [1, 2]}])
def test_a_function_that_raises_on_one_clients_metrics_gets_those_of_the_others(lie, caplog):
    def evaluate_with_one_bad_client(arrays, config, client):
        return 0.1, 10, {"correct": client} if client else lie

    def sum_correct(results):
        return {"correct": sum(metrics["correct"] for _, metrics in results)}

    app = StrategyAndClients(
        lambda: older.FedAvg(evaluate_metrics_aggregation_fn=sum_correct), evaluate=evaluate_with_one_bad_client
    )
    assert run_app(app, 1, f=1)[0]["evaluate"][1]["correct"] == 21
    assert "those of the 6 clients" in caplog.text


def test_a_mistake_in_a_metric_function_still_ends_the_run():
    with pytest.raises(KeyError, match="acuracy"):
        run_app(
            StrategyAndClients(
                lambda: FedAvg(evaluate_metrics_aggr_fn=lambda contents, key: contents[0]["metrics"]["acuracy"])
            ),
            f=1,
        )


def test_no_protected_number_leaves_the_range_of_honest_ones():
    rng = random.Random(0)
    lies = [1e308, -1e308, 10**400, math.nan, math.inf, 0, 3.5, "9", True, [1.0], b"", None]
    num_checked = 0
    for _ in range(400):
        f = rng.randint(1, 3)
        honest = [rng.choice([rng.randint(5, 9)] * 6 + [math.nan]) for _ in range(rng.randint(1, 8))]
        lie = rng.choice(lies)
        values = honest + [rng.choice([lie, lie, rng.choice(lies)]) for _ in range(f)]
        rng.shuffle(values)
        protected = protect_claims([{} if value is None else {"steps": value} for value in values], f)
        finite = [value for value in honest if math.isfinite(value)]
        assert len(finite) <= 2 * f or all("steps" in own for own in protected.values)
        for steps in (own["steps"] for own in protected.values if own):
            assert min(finite) <= steps <= max(finite) if math.isfinite(steps) else len(honest) - len(finite) > f
            num_checked += 1
    assert num_checked > 1000


@pytest.mark.parametrize(
    ("reported", "expected"),
    [
        ([2, 2.0, 4, 6, 9], [4] * 5),
        ([2**62 + 1] * 4 + [0], [2**62 + 1] * 5),
        ([[1, 9], [2, 8], [3, 7], [4, 6], [10**9, -5]], [[3, 7]] * 5),
        ([False] * 4 + [True], [False] * 5),
        (["ok"] * 4 + ["stop"], ["ok"] * 5),
        (["bern", "oslo", "rome", "riga", "1e9"], ["bern", "oslo", "rome", "riga", "unknown"]),
        (["1", "2", "3", "4", "inf"], [None] * 5),
        ([bytes([number]) for number in range(5)], [None] * 5),
    ],
)
def test_each_type_of_value_is_agreed_on_or_withheld(reported, expected):
    protected = protect_claims([{"x": value} for value in reported], f=1)
    assert repr([own.get("x") for own in protected.values]) == repr(expected)


class MetricScaledFedAvg(FedAvg):
    """Multiplies the new model by the mean of a value that clients report."""

    def __init__(self, record, name):
        super().__init__(fraction_evaluate=0.0)
        self.where = record, name

    def aggregate_train(self, server_round, replies):
        factor = np.mean([float(reply.content[self.where[0]][self.where[1]]) for reply in replies])
        arrays, metrics = super().aggregate_train(server_round, replies)
        return to_record({name: factor * values for name, values in to_numpy(arrays).items()}), metrics


def test_malicious_clients_do_not_choose_a_value_when_honest_ones_are_missing(caplog):
    honest, attacker = (
        make_client(lambda message, arrays, metrics, x=x: make_reply(message, arrays, metrics | {"factor": x}))
        for x in (1.0, 1e6)
    )
    clients = make_grid(hostile=dict.fromkeys(range(CLIENTS), honest) | {0: attacker, 1: attacker})
    assert (
        measure_target_distance(run_strategy(Robust(MetricScaledFedAvg("metrics", "factor"), f=2), clients).arrays) < 1
    )
    grid = GridWithLostReplies(clients, lost=range(103, 107))
    assert is_untrained(run_strategy(Robust(MetricScaledFedAvg("metrics", "factor"), f=2), grid))
    assert re.search(r"round 1 changes nothing.*KeyError", caplog.text)


def test_a_strategy_that_needs_text_which_differs_ends_in_one_line():
    def reply_with_text_factor(message, arrays, metrics):
        sent = make_reply(message, arrays, metrics)
        sent.content["info"] = ConfigRecord({"factor": f"1.{message.metadata.dst_node_id}"})
        return sent

    with pytest.raises(FederationError, match=r"'factor'.*strategy_metrics"):
        run_strategy(
            Robust(MetricScaledFedAvg("info", "factor"), f=1),
            make_grid(hostile=dict.fromkeys(range(CLIENTS), make_client(reply_with_text_factor))),
        )


@pytest.mark.parametrize(("shape", "total"), [((2, 2), 1018), ((3, 3), 18)])
def test_arrays_of_an_evaluation_reach_a_step_of_the_app_unless_it_fails_on_them(shape, total):
    class ConfusionMatrixFedAvg(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            self.total = sum(reply.content["counts"]["0"].numpy() for reply in replies)

    def reply_with_confusion_matrix(message, metrics):
        counts = np.full(shape, 1000) if message.metadata.dst_node_id == 100 else np.full((2, 2), 3)
        content = RecordDict({"metrics": MetricRecord(metrics), "counts": ArrayRecord([counts])})
        return Message(content, reply_to=message)

    robust = Robust(ConfusionMatrixFedAvg(), f=1)
    run_strategy(
        robust, make_grid(hostile=dict.fromkeys(range(CLIENTS), make_client(evaluate=reply_with_confusion_matrix))), 1
    )
    np.testing.assert_array_equal(robust.total, np.full((2, 2), total), strict=True)


@pytest.mark.parametrize(("differences", "replies"), [("*", 3), (None, 2)])
def test_missing_clients_do_not_vote_with_the_model_where_replies_are_differences(differences, replies):
    class RecordingFedAvg(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            self.received = np.concatenate([values.ravel() for values in to_numpy(arrays).values()])
            return arrays, metrics

    small = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {name: np.full_like(values, 0.01) for name, values in arrays.items()}, metrics
        )
    )
    robust, start = (
        Robust(RecordingFedAvg(), f=2, differences=differences),
        to_record({name: v + 5 for name, v in to_numpy(make_initial_model()).items()}),
    )
    run_strategy(
        robust,
        GridWithLostReplies(make_grid(hostile=dict.fromkeys(range(CLIENTS), small)), lost=range(100 + replies, 107)),
        1,
        start,
    )
    if differences is None:
        assert "most look like differences" in robust.audit[0].kept_model
        assert not hasattr(robust, "received")
    else:
        assert robust.audit[0].votes
        assert 0 < np.abs(robust.received).max() <= 0.0101  # the model's values are near 5


def test_without_a_cap_the_plain_mean_ignores_claims_also_for_a_step_of_the_app():
    def fit_with_inflated_count(arrays, config, client):
        trained, examples, metrics = comparison.fit_client(arrays, config, client)
        return trained, examples if client else 10**12, metrics

    app = StrategyAndClients(type("Own", (FedAvg,), {"aggregate_train": lambda *args: FedAvg.aggregate_train(*args)}))
    honest, inflated = run_app(app, 1, "mean"), run_app(replace(app, fit=fit_with_inflated_count), 1, "mean")
    assert comparison.list_differences(honest[0]["model"], inflated[0]["model"]) == []
