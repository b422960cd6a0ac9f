"""A metric is what the unwrapped strategy computes, and "robust-NAME" is what a tolerated minority cannot move."""

import math
import pickle

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.aggregation.reported_scores import cap_counts, compute_clipped_mean
from byzflow.errors import ArgumentError, SpecError
from byzflow.registry.auto import ADVISED
from byzflow_flower import GossipStrategy, LocalGrid, Robust, gossip_client, legacy
from byzflow_flower.robust.wrapped.metric_functions import call_with_fallbacks
from tests.flower.comparison import CLIENTS, StrategyAndClients, fit_client, list_differences, run_app
from tests.flower.federation import (
    make_client,
    make_client_with_metrics,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
    to_record,
)


def measure_norm(arrays):
    return sum(float(np.square(values).sum()) for values in to_numpy(arrays).values())


def add_up(results):
    """An app's metric function: a weighted mean, a sum and a maximum."""
    total = sum(count for count, _ in results)
    mean = sum(count * own["score"] for count, own in results) / total
    return {"score": mean, "total": total, "worst": max(own["score"] for _, own in results)}


def add_up_records(contents, key):
    return MetricRecord(add_up([(content["metrics"][key], content["metrics"]) for content in contents]))


class Stop(Exception):
    pass


class BestKeeper:
    """Lists what it sees, keeps the round with the lowest value of `monitor`, and stops after `patience` others."""

    monitor = "score"
    patience = math.inf

    def keep_best(self, server_round, scores, metrics):
        vars(self).setdefault("seen", []).append(sorted(scores))
        self.best = min(getattr(self, "best", (math.inf, 0)), (metrics[self.monitor], server_round))
        if server_round - self.best[1] >= self.patience:
            raise Stop(server_round, self.best[1], self.seen)


class KeepingFedAvg(BestKeeper, FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        metrics = super().aggregate_evaluate(server_round, replies)
        self.keep_best(server_round, [reply.content["metrics"]["score"] for reply in replies], metrics)
        return metrics


class OlderKeepingFedAvg(BestKeeper, older.FedAvg):
    def __init__(self):
        super().__init__(evaluate_metrics_aggregation_fn=add_up)

    def aggregate_evaluate(self, server_round, results, failures):
        loss, metrics = super().aggregate_evaluate(server_round, results, failures)
        self.keep_best(server_round, [result.metrics["score"] for _, result in results], metrics)
        return loss, metrics


class SavingFedAvg(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


STRATEGIES = {
    "newer": FedAvg,
    "step": KeepingFedAvg,
    "older step": OlderKeepingFedAvg,
    "function": lambda: FedAvg(train_metrics_aggr_fn=add_up_records, evaluate_metrics_aggr_fn=add_up_records),
    "older": older.FedAvg,
    "older function": lambda: older.FedAvg(fit_metrics_aggregation_fn=add_up, evaluate_metrics_aggregation_fn=add_up),
    "older median": lambda: older.FedMedian(fit_metrics_aggregation_fn=add_up),
    "training step": SavingFedAvg,
}
on_all_strategies = pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=STRATEGIES)
on_keepers = pytest.mark.parametrize("keeper", [KeepingFedAvg, OlderKeepingFedAvg])


def make_reporting_app(strategy, counts, scores):
    """Return an app whose client i reports counts[i], and the next of scores[:, i] in each round."""
    trained, evaluated = ([iter(column) for column in np.transpose(scores).tolist()] for _ in range(2))

    def fit(arrays, config, i):
        return fit_client(arrays, config, i)[0], counts[i], {"score": next(trained[i])}

    def evaluate(arrays, config, i):
        score = next(evaluated[i])
        return score, counts[i], {"score": score}

    return StrategyAndClients(strategy, fit, evaluate)


def draw_healthy_sites(seed, rounds):
    """Return unequal counts, and scores with a heavy tail."""
    random = np.random.default_rng(seed)
    return (10 ** random.uniform(1, 4, CLIENTS)).astype(int).tolist(), random.pareto(0.7, (rounds, CLIENTS))


def list_reports(rounds):
    """Return the metrics of each step. The older API's loss becomes one of them."""
    steps = [entry[step] for entry in rounds for step in ("train", "evaluate")]
    return [{"loss": step[0], **step[1]} if isinstance(step, list) else step for step in steps]


@pytest.mark.sweep(quick=3, ci=24)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("options", [{"aggregator": "auto"}, {"server_loss": measure_norm}], ids=["auto", "validated"])
@on_all_strategies
def test_healthy_sites_get_the_numbers_of_the_unwrapped_strategy(strategy, options, seed):
    sites = draw_healthy_sites(seed, 3)
    alone, wrapped = (run_app(make_reporting_app(strategy, *sites), 3, **own) for own in ({}, options))
    assert not list_differences(list_reports(alone), list_reports(wrapped))
    for name in "seen", "best":
        assert not list_differences(alone[-1]["state"].get(name), wrapped[-1]["state"].get(name))


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("seed", range(3))
@on_keepers
def test_an_app_stops_in_the_same_round_after_the_same_calls(keeper, seed):
    stops = []
    for options in {}, {"aggregator": "auto"}:
        app = make_reporting_app(type("Stopping", (keeper,), {"patience": 2}), *draw_healthy_sites(seed, 20))
        with pytest.raises(Stop) as stop:
            run_app(app, 20, **options)
        stops.append(stop.value.args)
    assert stops[0] == stops[1]


@pytest.mark.sweep(quick=3, ci=24)
@pytest.mark.parametrize("count", [1, 10**12])
@pytest.mark.parametrize("lie", [1e290, -1e290, 0.0, math.nan, math.inf])
@pytest.mark.parametrize("name", [name for name in STRATEGIES if name != "step"])
def test_a_fifth_cannot_move_a_twin_out_of_the_honest_range(name, count, lie):
    scores = [[lie, lie, *np.linspace(0.6, 0.8, CLIENTS - 2)]]
    app = make_reporting_app(STRATEGIES[name], [count] * 2 + [100] * (CLIENTS - 2), scores)
    trained, evaluated = list_reports(run_app(app, 1, "auto"))
    for twin in trained["robust-score"], evaluated["robust-score"], evaluated["robust-loss"]:
        assert 0.6 + 0.04 < twin < 0.8 - 0.04  # their counts buy them less than half of the weight


@pytest.mark.medium
@pytest.mark.parametrize(("monitor", "best"), [("score", 1), ("robust-score", 2)])
@on_keepers
def test_an_app_that_keeps_its_best_model_by_the_twin_keeps_the_right_one(keeper, monitor, best):
    scores = np.add.outer([0.9, 0.3, 0.6], np.linspace(0, 0.1, CLIENTS))
    scores[:, :2] = [[-1e9], [1e9], [0]]
    app = make_reporting_app(type("Keeping", (keeper,), {"monitor": monitor}), [100] * CLIENTS, scores)
    assert run_app(app, 3, "auto")[-1]["state"]["best"][1] == best


@pytest.mark.parametrize("strategy", [FedAvg, older.FedAvg])
def test_a_mean_leaves_out_what_is_not_finite_and_the_log_says_so(strategy, caplog):
    app = make_reporting_app(strategy, [10] * (CLIENTS - 1) + [60], [[math.nan, math.inf, 1, 1, 1, 1, 6]])
    assert list_reports(run_app(app, 1, "auto"))[1]["loss"] == pytest.approx(4)
    assert "'loss' is not finite at node 1, node 2" in caplog.text


class ReadingFedAvg(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        self.read = [metrics["score"], replies[0].content["metrics"]["score"]]
        return arrays, metrics


class OlderReadingFedAvg(older.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        self.read = [metrics["score"], results[0][1].metrics["score"]]
        return parameters, metrics


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("choice", ["median", "own"])
@pytest.mark.parametrize(
    "strategy",
    [
        ReadingFedAvg,
        lambda: ReadingFedAvg(train_metrics_aggr_fn=add_up_records),
        lambda: OlderReadingFedAvg(fit_metrics_aggregation_fn=add_up),
    ],
)
def test_what_a_step_of_training_reads_is_protected(strategy, choice, caplog):
    app = make_reporting_app(strategy, [10] * CLIENTS, [[8.0] + [1.0] * (CLIENTS - 1)])
    read = run_app(app, 1, "auto", strategy_metrics=choice)[0]["state"]["read"]
    assert read == pytest.approx([2, 8] if choice == "own" else [1, 1])
    assert "strategy_metrics" not in caplog.text


def test_the_replies_of_a_step_keep_their_classes():
    classes = set()

    class Inspecting(FedAvg):
        def aggregate_train(self, server_round, replies):
            classes.update(type(reply.content["metrics"]) for reply in replies)
            return super().aggregate_train(server_round, replies)

    run_strategy(Robust(Inspecting()), make_grid(), 1)
    assert classes == {MetricRecord}


@pytest.mark.parametrize(("first", "expected"), [({"score": 0.0}, None), ({}, 2)])
@pytest.mark.parametrize("is_older", [False, True])
def test_a_report_on_which_the_app_fails_ends_no_run_and_gives_no_false_number(is_older, first, expected):
    def invert(results):
        return {"inverse": max(1 / own["score"] for _, own in results)}

    def invert_records(contents, key):
        return MetricRecord(invert([(1, content["metrics"]) for content in contents]))

    strategy = FedAvg(train_metrics_aggr_fn=invert_records, evaluate_metrics_aggr_fn=invert_records)
    if is_older:
        strategy = older.FedAvg(fit_metrics_aggregation_fn=invert, evaluate_metrics_aggregation_fn=invert)
    app = StrategyAndClients(
        lambda: strategy,
        lambda arrays, config, i: (arrays, 10, {"score": 0.5} if i else first),
        lambda arrays, config, i: (0.3, 10, {"score": 0.5} if i else first),
    )
    for metrics in list_reports(run_app(app, 1, "auto")):
        assert (metrics.get("inverse"), metrics["robust-score"]) == (expected, 0.5)


@pytest.mark.parametrize(
    "wrap", [lambda **options: Robust(FedAvg(), **options), lambda **options: legacy.Robust(older.FedAvg(), **options)]
)
def test_a_removed_mode_is_refused_with_the_next_step(wrap):
    with pytest.raises(ArgumentError, match="function_metrics: remove it"):
        wrap(function_metrics="raw")
    with pytest.raises(SpecError, match='"median" or remove it'):
        wrap(strategy_metrics="plausible")


def test_a_removed_key_is_refused_unless_it_is_unset():
    Robust.from_run_config(FedAvg(), {"robust-function-metrics": ""})
    with pytest.raises(SpecError, match="robust-function-metrics: remove it"):
        Robust.from_run_config(FedAvg(), {"robust-function-metrics": "mean"})


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("value", "is_named"), [(1e9, True), (0.99, True), (0.1, True), (0.55, False)])
def test_a_client_whose_scores_stay_far_off_gets_a_remark(value, is_named, tmp_path, caplog):
    usual = {"num-examples": 10, "accuracy": 0.9, "auc": 0.9, "loss": 0.2}  # they fill the audit's columns
    sites = {place: make_client_with_metrics(usual | {"site-id": 9**place, "recall": 0.5}) for place in range(7)}
    sites[3] = make_client_with_metrics(usual | {"site-id": 0, "recall": value})
    strategy = Robust(FedAvg(), audit_file=tmp_path / "audit.jsonl", node_names={103: "Leeds"})
    run_strategy(strategy, make_grid(hostile=sites), 4)
    remark = f"Far from the others: Leeds reports recall {value:.3g} (median 0.5)."
    assert caplog.text.count(f"aggregate_evaluate: {remark}") == is_named
    verdict = byzflow.make_verdict(strategy)
    assert verdict.training.get("metric gaps", "").partition(" Other")[0] == (remark if is_named else "")
    assert not verdict.findings
    assert byzflow.make_verdict(tmp_path / "audit.jsonl") == verdict
    assert byzflow.make_verdict(pickle.loads(pickle.dumps(strategy))) == verdict


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("options", "factor"),
    [
        ({}, 3),
        ({"f": 2}, 1),
        ({"f": 2, "examples_cap": 100}, 1),
        ({"server_loss": True, "aggregator": ADVISED["minority"].replace(", restore=true", ""), "f": 4}, 6),
        ({"server_loss": True}, 6 + 2 * 36 / (10 - 4)),  # the stretch, and two restored shares
    ],
)
@pytest.mark.parametrize("boost", [4, 1e6])
def test_a_claim_of_a_billion_examples_keeps_a_step_within_its_bound(options, factor, boost):
    """The claim can make "auto" stretch a step. The liars pull as the others do, which lets that stretch grow."""
    random = np.random.default_rng(0)
    updates = 1 + 0.3 * random.normal(size=(10, 20))

    def make_site(node):
        app = ClientApp()
        update, count = (boost * updates[node], 10**9) if node < 2 else (updates[node], 100)
        app.train()(
            lambda message, _: make_reply(
                message, {"w": to_numpy(message.content["arrays"])["w"] + update}, {"num-examples": count}
            )
        )
        return app

    if "server_loss" in options:
        options = options | {"server_loss": lambda arrays: float(np.square(to_numpy(arrays)["w"] - 1000).mean())}
    models = []
    strategy = Robust(FedAvg(fraction_evaluate=0.0), **options)
    strategy.start(
        LocalGrid({node: make_site(node) for node in range(10)}),
        to_record({"w": np.zeros(20)}),
        num_rounds=8,
        evaluate_fn=lambda _, arrays: models.append(to_numpy(arrays)["w"]),
    )
    longest = np.linalg.norm(np.diff(models, axis=0), axis=1).max() / np.linalg.norm(updates[2:], axis=1).max()
    assert longest <= 1.5 * factor
    assert max(sum(audit.weights.values()) for audit in strategy.audit) <= factor + 1e-6
    if (factor, boost) == (3, 4):
        assert longest > 1.5, "the claim has stretched no step, so the bound was not tried"


def run_with_liars(strategy, clients, liars, rounds=1, factor=1):
    """Return the last trimmed scores of training and evaluation. Liars multiply their updates by `factor`."""

    def make_site(score, factor):
        app = ClientApp()
        metrics = {"num-examples": 10, "score": score}

        @app.train()
        def shrink_model(message, context):
            sent = to_numpy(message.content["arrays"])
            return make_reply(message, {name: (1 - 0.1 * factor) * sent[name] for name in sent}, metrics)

        app.evaluate()(lambda message, _: Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message))
        return app

    grid = LocalGrid({node: make_site(1e30, factor) if node < liars else make_site(0.5, 1) for node in range(clients)})
    result = strategy.start(grid, to_record({"w": np.ones(4)}), rounds)
    return result.train_metrics_clientapp[rounds]["robust-score"], result.evaluate_metrics_clientapp[rounds][
        "robust-score"
    ]


@pytest.mark.medium
@pytest.mark.parametrize("f", [None, 4])
def test_an_evaluation_that_asks_more_clients_than_the_training_withstands_more(f):
    strategy = Robust(FedAvg(fraction_train=0.25), "auto", f=f)
    assert run_with_liars(strategy, clients=40, liars=8)[1] == 0.5


@pytest.mark.medium
def test_a_sampled_evaluation_withstands_all_liars_of_the_federation():
    for _ in range(10):
        assert run_with_liars(Robust(FedAvg(fraction_evaluate=0.5)), clients=10, liars=2) == (0.5, 0.5)


@pytest.mark.medium
def test_with_validation_more_than_a_fifth_cannot_lie_once_they_are_excluded():
    strategy = Robust(FedAvg(), server_loss=measure_norm)
    assert run_with_liars(strategy, clients=10, liars=4, rounds=6, factor=-3) == (0.5, 0.5)


def test_any_f_scores_and_counts_leave_the_mean_between_the_others():
    random = np.random.default_rng(0)
    for _ in range(300):
        f = int(random.integers(1, 4))
        honest = random.random((random.integers(f + 1, 9), 3))
        lies = random.choice([-1.7e308, 1.7e308, 0, 1, math.nan], (f, 3))
        counts = [*random.integers(1, 500, len(honest)), *random.choice([1e-300, 1, 1.7e308], f)]
        mean = compute_clipped_mean(np.vstack([honest, lies]), cap_counts(counts, f), f)
        assert (honest.min(0) <= mean).all()
        assert (mean <= honest.max(0)).all()


def test_a_declared_size_is_not_capped():
    assert cap_counts([900, 900, 10, 10, 10], 2, declared=[500, 0, 0, 0, 0]).tolist() == [500, 10, 10, 10, 10]


def test_gossip_reports_the_mean_over_its_models_and_their_median_as_the_twin():
    scores = iter([1.0, 2.0, 9.0, math.nan])
    app = make_client()
    gossip_client(app, "median", f=1)
    result = GossipStrategy("complete", nodes=4).start(
        LocalGrid(dict.fromkeys(range(4), app)),
        make_initial_model(),
        num_rounds=1,
        evaluate_fn=lambda *_: MetricRecord({"score": next(scores)}),
    )
    assert result.evaluate_metrics_serverapp[1] == {"score": 4, "robust-score": 2}


def test_a_runtime_error_ends_the_run_unless_an_unusual_reply_causes_it():
    def stack(rows):
        if len(set(map(len, rows))) > 1 or not rows[0]:
            raise RuntimeError("as torch.stack")
        return len(rows)

    assert call_with_fallbacks(stack, [[1, 2], [3], [4, 5]], list, len) == 2
    for rows in [[], []], [[], [], [1]]:
        with pytest.raises(RuntimeError):
            call_with_fallbacks(stack, rows, list, len)
