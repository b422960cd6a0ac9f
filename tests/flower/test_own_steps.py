"""An overridden step of training runs if it passes Flower's average on. Any other needs `strategy_metrics`."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAdam, FedAvg, QFedAvg

from byzflow.errors import SpecError
from byzflow_flower import Robust, legacy
from tests.flower.federation import (
    BATCH_NORM,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.flower.logs import list_warnings
from tests.flower.older_api import run_fit_rounds

pytestmark = pytest.mark.medium


def override(step, base=FedAvg, **options):
    """Return a strategy whose step is `step(average, replies)`. `average(replies)` calls that of its base."""

    class Own(base):
        def aggregate_train(self, server_round, replies):
            return step(lambda some: super(Own, self).aggregate_train(server_round, replies=some), list(replies))

    return Own(fraction_evaluate=0.0, **options)


def override_older(step, base=older.FedAvg, **options):
    class Own(base):
        def aggregate_fit(self, server_round, results, failures):
            return step(lambda some: base.aggregate_fit(self, server_round, some, failures), results)

    return Own(**options)


def pass_on(average, replies):
    return average(replies)


def copy_average(average, replies):
    arrays, metrics = average(iter(replies))
    return ArrayRecord(arrays.to_torch_state_dict()), MetricRecord({**metrics, "lr": 0.123})


def add_up(average, replies):
    models = [to_numpy(reply.content["arrays"]) for reply in replies]
    return to_record({name: sum(model[name] for model in models) for name in models[0]}), None


def take_best(average, replies):
    return min(replies, key=lambda reply: reply.content["metrics"]["loss"]).content["arrays"], None


def count_steps(average, replies):
    arrays, metrics = average(replies)
    arrays["steps"] = Array(sum(reply.content["arrays"]["steps"].numpy() for reply in replies))
    return arrays, metrics


def scale_replies(average, replies):
    for reply in replies:
        reply.content["arrays"] = to_record({name: 7 * v for name, v in to_numpy(reply.content["arrays"]).items()})
    return average(replies)


def report_worst_loss(average, replies):
    return average(replies)[0], MetricRecord({"worst": max(reply.content["metrics"]["loss"] for reply in replies)})


def run(strategy, rounds=2, **options):
    return run_strategy(Robust(strategy, **options), make_grid(), rounds, make_initial_model(**BATCH_NORM))


class Wrapper(FedAvg):
    def __init__(self, strategy):
        super().__init__(fraction_evaluate=0.0)
        self.strategy = strategy

    def aggregate_train(self, server_round, replies):
        return self.strategy.aggregate_train(server_round, replies)


@pytest.mark.parametrize("base", [FedAvg, FedAdam])
@pytest.mark.parametrize("step", [pass_on, copy_average])
def test_a_step_that_passes_the_average_on_runs_without_a_warning(step, base, caplog):
    strategy, plain = override(step, base), base(fraction_evaluate=0.0)
    caplog.clear()
    assert run(strategy).arrays == run(plain).arrays
    assert list_warnings(caplog) == []


def test_the_average_may_be_that_of_an_inner_strategy():
    expected = to_numpy(run(FedAvg()).arrays)["layer.bias"]
    assert to_numpy(run(Wrapper(override(pass_on))).arrays)["layer.bias"] == pytest.approx(expected, rel=1e-5)
    with pytest.raises(SpecError, match="without Flower's average"):
        run(Wrapper(override(add_up)))


@pytest.mark.parametrize(
    ("step", "problem"),
    [
        (add_up, "without Flower's average.*sums, masks and a choice among clients"),
        (take_best, "without Flower's average"),
        (scale_replies, "without Flower's average"),
        (count_steps, "other arrays"),
        (lambda average, replies: average(replies[1:]), "leaves 1 of its replies out"),
        (report_worst_loss, "reports 'worst'"),
    ],
)
def test_any_other_step_is_refused_in_round_1_unless_it_is_declared_or_unprotected(step, problem):
    with pytest.raises(SpecError, match=f'Own.aggregate_train .*{problem}.*strategy_metrics="median"'):
        run(override(step), 1)
    for options in {"strategy_metrics": "median"}, {"strategy_metrics": "own"}, {"f": 0}:
        run(override(step), 1, **options)


def test_the_older_api_has_the_same_rule():
    def double(average, results):
        parameters, metrics = average(results)
        return ndarrays_to_parameters([2 * array for array in parameters_to_ndarrays(parameters)]), metrics

    def report_worst(average, results):
        return average(results)[0], {"worst": min(result.metrics["accuracy"] for _, result in results)}

    expected, _ = run_fit_rounds(legacy.Robust(older.FedAvg()))
    found, _ = run_fit_rounds(legacy.Robust(override_older(pass_on)))
    assert all(map(np.array_equal, found, expected))
    steps = {
        "other arrays": double,
        "without": lambda _, results: (results[0][1].parameters, {}),
        "worst": report_worst,
    }
    for problem, step in steps.items():
        with pytest.raises(SpecError, match=f"Own.aggregate_fit .*{problem}.*strategy_metrics"):
            run_fit_rounds(legacy.Robust(override_older(step)), 1)
    with pytest.raises(SpecError, match=r"fit_metrics_aggregation_fn.*strategy_metrics"):
        run_fit_rounds(legacy.Robust(override_older(pass_on, fit_metrics_aggregation_fn=lambda metrics: {})))


def test_a_metric_function_is_refused_before_training_also_if_it_is_set_later():
    asked = []
    strategy = Robust(override(pass_on))
    strategy.train_metrics_aggr_fn = lambda contents, key: MetricRecord()
    client = make_client(lambda *answer: asked.append(1) or make_reply(*answer))
    with pytest.raises(SpecError, match=r'train_metrics_aggr_fn.*"median".*"own"'):
        run_strategy(strategy, make_grid(hostile={0: client}))
    assert not asked


def test_a_later_round_may_keep_the_model_but_not_change_the_average():
    def make_step(later):
        kept = []

        def step(average, replies):
            if kept:
                return later(average, replies) if later else (kept[0], None)
            kept.append(average(replies)[0])
            return kept[0], None

        return step

    assert run(override(make_step(None))).arrays["layer.bias"] == run(FedAvg(), 1).arrays["layer.bias"]
    with pytest.raises(SpecError, match="without Flower's average"):
        run(override(make_step(add_up)))


def test_a_later_round_may_restore_an_earlier_model():
    returned = []

    def stop_early(average, replies):
        returned.append(average(replies)[0])
        return returned[0 if len(returned) == 3 else -1], None

    assert run(override(stop_early), 3).arrays["layer.bias"] == run(FedAvg(), 1).arrays["layer.bias"]


def test_the_first_round_after_a_resume_may_keep_the_model_but_round_1_may_not(tmp_path):
    saved = run(FedAvg(), 1, checkpoint=tmp_path).arrays
    resumed = run(override(lambda average, replies: (saved, None)), 2, checkpoint=tmp_path)
    assert resumed.arrays["layer.bias"] == saved["layer.bias"]
    with pytest.raises(SpecError, match="without Flower's average"):
        run(override(lambda average, replies: (make_initial_model(**BATCH_NORM), None)), 1)


def make_grid_with_losses(losses):
    def answer(message, arrays, metrics):
        loss = losses[message.metadata.dst_node_id - 100]
        return make_reply(message, arrays, metrics | {"loss": loss, "train_loss": loss})

    return make_grid(len(losses), dict.fromkeys(range(len(losses)), make_client(answer)))


@pytest.mark.parametrize(
    ("losses", "report", "warnings"),
    [
        ([0.6, 0.8, 1.0, 1.2, 1.4], lambda metrics, replies: 1, 1),  # one client has moved the median to the round
        ([0.6, 0.8, 0.9, 1.2, 1.4], lambda metrics, replies: 1, 0),
        ([0.6, 0.8, 0.9, 1.2, 1.4], lambda metrics, replies: sum(r.content["metrics"]["loss"] for r in replies), 1),
        ([0.6, 0.8, 0.9], lambda metrics, replies: metrics["loss"], 0),  # the trimmed estimate is the median
    ],
)
def test_a_metric_that_only_equals_a_median_ends_no_run(losses, report, warnings, caplog):
    def step(average, replies):
        arrays, metrics = average(replies)
        return arrays, MetricRecord({"own": report(metrics, replies)})

    run_strategy(Robust(override(step), f=1), make_grid_with_losses(losses), 1)
    assert sum("seems to compute 'own'" in line for line in list_warnings(caplog)) == warnings


def test_buffers_stay_out_of_the_norms_of_a_saving_qfedavg():
    plain = QFedAvg(client_learning_rate=0.1, fraction_evaluate=0.0)
    models = [
        run_strategy(Robust(strategy), make_grid_with_losses([0.5] * 5), 1, make_initial_model(**BATCH_NORM)).arrays
        for strategy in (plain, override(pass_on, QFedAvg, client_learning_rate=0.1))
    ]
    assert models[0] == models[1]


@pytest.mark.parametrize("strangers", [2, 3])
def test_f_clients_cannot_cause_the_refusal_by_their_labels(strangers, caplog):
    def answer(message, arrays, metrics):
        reply = make_reply(message, arrays, metrics)
        reply.content["site"] = ConfigRecord({"name": f"site-{message.metadata.dst_node_id - 100}"})
        return reply

    def average_known(average, replies):
        return average([reply for reply in replies if int(reply.content["site"]["name"][-1]) >= strangers])

    strategy = Robust(override(average_known), f=2)
    grid = make_grid(hostile=dict.fromkeys(range(7), make_client(answer)))
    if strangers > 2:
        with pytest.raises(SpecError, match="leaves 3"):
            run_strategy(strategy, grid, 1)
    else:
        assert run_strategy(strategy, grid, 1).arrays == make_initial_model()
        assert "changes nothing: Own.aggregate_train leaves 2" in caplog.text


def test_the_replies_hold_the_buffers_of_this_round():
    saved = []

    def save(average, replies):
        saved.append(to_numpy(replies[0].content["arrays"]))
        return average(replies)

    final = to_numpy(run(override(save)).arrays)
    assert final["norm.running_mean"].tolist() == [2, 2, 2]
    assert all(np.array_equal(saved[-1][name], values) for name, values in final.items())
