"""`Robust` forwards each form of `start`, can be copied, uses declared sizes, and its checkpoint does not grow."""

import copy
import json
import pickle
from functools import partial

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, Result

from byzflow.checkpoints import history_file
from byzflow.errors import FederationError
from byzflow_flower import AttackedGrid, Robust
from tests.flower.audit_files import read_audits
from tests.flower.federation import (
    BATCH_NORM,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
)
from tests.tiers import weekly_case

ODD_MEAN = np.full(3, 9, np.float32)


def evaluate_distance(server_round, arrays):
    return MetricRecord({"distance": measure_target_distance(arrays)})


class FedAvgForwardingAllArguments(FedAvg):
    def start(self, *args, **kwargs):
        return super().start(*args, **kwargs)


class FedAvgForwardingExtraArguments(FedAvg):
    def start(self, grid, initial_arrays, *args, **kwargs):
        return FedAvg.start(self, grid, initial_arrays, *args, **kwargs)


class FedAvgWithRenamedArguments(FedAvg):
    def start(self, nodes, model, rounds):
        return super().start(nodes, model, rounds, evaluate_fn=evaluate_distance)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("kind", "start"),
    [
        (
            FedAvgForwardingAllArguments,
            lambda s, n: s.start(
                grid=make_grid(), initial_arrays=make_initial_model(), num_rounds=n, evaluate_fn=evaluate_distance
            ),
        ),
        (
            FedAvgForwardingAllArguments,
            lambda s, n: s.start(make_grid(), make_initial_model(), n, 60, None, None, evaluate_distance),
        ),
        (
            FedAvgForwardingExtraArguments,
            lambda s, n: s.start(make_grid(), make_initial_model(), num_rounds=n, evaluate_fn=evaluate_distance),
        ),
        (
            FedAvgForwardingExtraArguments,
            lambda s, n: s.start(make_grid(), make_initial_model(), n, 60, None, None, evaluate_distance),
        ),
        (FedAvgWithRenamedArguments, lambda s, n: s.start(make_grid(), make_initial_model(), n)),
    ],
)
def test_an_own_start_resumes_with_the_metrics_of_an_unbroken_run(kind, start, tmp_path):
    whole = start(Robust(kind(), f=1), 4)
    start(Robust(kind(), f=1, checkpoint=tmp_path), 3)
    resumed = start(Robust(kind(), f=1, checkpoint=tmp_path), 4)
    assert len(whole.evaluate_metrics_serverapp) == 5
    assert resumed.evaluate_metrics_serverapp == whole.evaluate_metrics_serverapp
    with pytest.raises(FederationError, match=r"4 rounds.*has 2"):
        start(Robust(kind(), f=1, checkpoint=tmp_path), 2)


def test_a_loop_that_does_not_tell_its_rounds_resumes_after_any_round(tmp_path):
    class OwnLoopFedAvg(FedAvg):
        def start(self, nodes, first, last):
            for number in range(first, last + 1):
                messages = self.configure_train(number, make_initial_model(), ConfigRecord(), nodes)
                self.aggregate_train(number, nodes.send_and_receive(messages))
            return Result()

    Robust(OwnLoopFedAvg(), f=1, checkpoint=tmp_path).start(make_grid(), 150, 150)
    resumed = Robust(OwnLoopFedAvg(), f=1, checkpoint=tmp_path)
    resumed.start(make_grid(), 1, 151)
    assert [audit.server_round for audit in resumed.audit] == [151]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda strategy: pickle.loads(pickle.dumps(strategy))])
@pytest.mark.parametrize("rounds_before", [weekly_case(0), 2])
@pytest.mark.parametrize(
    "make_strategy",
    [
        lambda: Robust(FedAdam(eta=0.1), "momentum | median", f=1),
        lambda: Robust(FedAvgM(server_momentum=0.5), "auto", f=1),
        lambda: Robust(FedAvgForwardingAllArguments(), "mean"),  # its default for buffers is the mean
    ],
)
def test_a_copy_trains_as_the_original_and_apart_from_it(make_strategy, rounds_before, duplicate):
    odd = make_client(
        lambda message, arrays, metrics: make_reply(message, arrays | {"norm.running_mean": ODD_MEAN}, metrics)
    )
    train_with_odd_client = partial(
        run_strategy, on=make_grid(hostile={0: odd}), arrays=make_initial_model(**BATCH_NORM)
    )
    original = make_strategy()
    train_with_odd_client(original, rounds=rounds_before)
    clone = duplicate(original)
    np.testing.assert_equal(
        to_numpy(train_with_odd_client(clone).arrays), to_numpy(train_with_odd_client(original).arrays)
    )
    assert len(clone.audit) == len(original.audit) == rounds_before + 3


def test_a_copy_of_a_run_with_files_resumes(tmp_path):
    original = Robust(FedAdam(), f=1, checkpoint=tmp_path, audit_file=tmp_path / "audit.jsonl")
    run_strategy(original, make_grid(), rounds=2)
    run_strategy(pickle.loads(pickle.dumps(original)), make_grid(), rounds=3)
    assert [audit.server_round for audit in read_audits(tmp_path / "audit.jsonl") if audit.weights] == [1, 2, 3]


@pytest.mark.slow  # TensorBoard takes seconds to import
def test_a_copy_writes_to_tensorboard_too(tmp_path):
    pytest.importorskip("tensorboard")
    clone = copy.deepcopy(Robust(FedAvg(), f=1, tensorboard_dir=tmp_path))
    run_strategy(clone, make_grid(), rounds=1)
    assert any(b"train/weight/100" in file.read_bytes() for file in tmp_path.iterdir())


SIZES = [5000, 300, 250, 400, 200]
ACCURACIES = [0.92, 0.70, 0.74, 0.72, 0.69]


def aggregate_metric_records(contents, key):
    records = [content["metrics"] for content in contents]
    total = sum(record[key] for record in records)
    accuracy = sum(record[key] * record["accuracy"] for record in records) / total
    return MetricRecord({"examples": total, "accuracy": accuracy, "correct": sum(r["correct"] for r in records)})


def make_grid_reporting_metrics(sizes, accuracies=ACCURACIES):
    def make_site(size, accuracy):
        metrics = {"num-examples": size, "accuracy": accuracy, "correct": round(size * accuracy)}
        return make_client(
            lambda message, arrays, _: make_reply(message, arrays, metrics),
            lambda message, _: Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message),
        )

    return make_grid(5, dict(enumerate(map(make_site, sizes, accuracies))))


def run_round_and_get_eval_metrics(sites):
    strategy = FedAvg(train_metrics_aggr_fn=aggregate_metric_records, evaluate_metrics_aggr_fn=aggregate_metric_records)
    result = run_strategy(Robust(strategy, f=1, sizes=dict(enumerate(SIZES, 100))), sites, rounds=1)
    return dict(result.evaluate_metrics_clientapp[1])


@pytest.mark.parametrize("claim", [SIZES[0], 10**9])
def test_a_twin_weighs_a_site_up_to_its_declared_size(claim):
    metrics = run_round_and_get_eval_metrics(make_grid_reporting_metrics([claim, *SIZES[1:]]))
    assert metrics["examples"] == claim + sum(SIZES[1:])
    assert metrics["robust-accuracy"] == pytest.approx(np.average(np.clip(ACCURACIES, 0.70, 0.74), weights=SIZES))


def test_an_own_evaluation_sees_the_declared_site_as_it_reports():
    class SummarizingFedAvg(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            self.summary_metrics = dict(
                aggregate_metric_records([message.content for message in replies], "num-examples")
            )
            return super().aggregate_evaluate(server_round, replies)

    run_strategy(
        Robust(own := SummarizingFedAvg(), f=1, sizes=dict(enumerate(SIZES, 100))),
        make_grid_reporting_metrics(SIZES),
        rounds=1,
    )
    assert own.summary_metrics == pytest.approx({"examples": 6150, "accuracy": 0.881, "correct": 5421}, 1e-3)


def test_a_line_of_the_audit_has_only_the_nodes_of_its_round(tmp_path):
    file = tmp_path / "audit.jsonl"
    strategy = Robust(FedAvg(fraction_train=0.1, fraction_evaluate=0.0), f=1, audit_file=file)
    run_strategy(strategy, make_grid(50), rounds=12)
    assert {len(json.loads(line)["nodes"]) for line in file.read_text().splitlines()} == {5}
    assert len(strategy.audit[-1].suspicion) > 20
    assert [audit.suspicion for audit in read_audits(file)] == [audit.suspicion for audit in strategy.audit]


@pytest.fixture
def short_history(monkeypatch):
    monkeypatch.setattr(history_file, "MAX_HELD_ROUNDS", 2)


def collect_metrics_of_checkpointed_run(folder, rounds):
    result = Robust(FedAvg(), f=1, checkpoint=folder).start(
        make_grid(), make_initial_model(), rounds, evaluate_fn=evaluate_distance
    )
    return result.train_metrics_clientapp, result.evaluate_metrics_clientapp, result.evaluate_metrics_serverapp


@pytest.mark.medium
@pytest.mark.usefixtures("short_history")
def test_a_checkpoint_does_not_grow_and_resumes_with_all_metrics(tmp_path):
    sizes = []
    for rounds in (20, 26, 35):  # by then, the monitor has all its keys for each client
        resumed = collect_metrics_of_checkpointed_run(tmp_path, rounds)
        sizes.append((tmp_path / "flower.safetensors").stat().st_size)
    assert resumed == collect_metrics_of_checkpointed_run(None, 35)
    assert max(sizes) - min(sizes) < 700  # the metrics of one round take 300 bytes


@pytest.mark.sweep(quick=1)
@pytest.mark.usefixtures("short_history")
@pytest.mark.parametrize(("share", "first_round"), [(0, 10), (0.9, 1)])
def test_a_run_without_its_whole_history_goes_on_and_says_so(share, first_round, tmp_path, caplog):
    collect_metrics_of_checkpointed_run(tmp_path, 10)
    history = tmp_path / "flower.safetensors.history"
    history.write_bytes(history.read_bytes()[: int(share * history.stat().st_size)])
    trained, _, _ = collect_metrics_of_checkpointed_run(tmp_path, 12)
    assert min(trained) == first_round
    assert collect_metrics_of_checkpointed_run(tmp_path, 12)[0] == trained
    assert caplog.text.count("lacks metrics of early rounds") == 1


@pytest.mark.parametrize("wrap", [lambda nodes: nodes, lambda nodes: AttackedGrid(nodes, "sign_flip", f=1)])
def test_replies_are_pulled_by_the_newer_name_too(wrap):
    nodes = wrap(make_grid())
    ids = nodes.push_messages([Message(RecordDict(), 100, "evaluate")])
    assert [message.metadata.src_node_id for message in nodes.pull_messages(reply_to_message_ids=ids)] == [100]
    nodes.push_messages([Message(RecordDict(), 101, "evaluate")])
    assert nodes.pull_messages([]) == []
    assert [message.metadata.src_node_id for message in nodes.pull_messages()] == [101]
