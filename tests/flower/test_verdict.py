"""A Flower run names its suspects once, and ends with its verdict, in both APIs."""

import logging
import re
from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.serverapp.strategy import FedAvg, Strategy

import byzflow
from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.suspects import choose_coordinates
from byzflow_flower import Robust, legacy
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.audit.reputation import update_scores
from tests.flower import older_api
from tests.flower.faulty_clients import reply_with_far_model, reply_with_wrong_keys
from tests.flower.federation import (
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
)


def reply_with_reversed_update(message, arrays, metrics):
    sent = to_numpy(message.content["arrays"])
    return make_reply(message, {name: 2 * sent[name] - values for name, values in arrays.items()}, metrics)


@pytest.mark.parametrize("rule", ["bounded_mean", "arc | caf", "median"])
def test_the_log_the_metrics_the_object_and_the_file_agree(rule, tmp_path, caplog):
    robust = Robust(FedAvg(), rule, f=3, audit_file=tmp_path / "audit.log")
    assert byzflow.make_verdict(robust) is None
    result = run_strategy(
        robust,
        make_grid(
            9,
            {
                0: make_client(reply_with_far_model),
                1: make_client(reply_with_reversed_update),
                2: make_client(reply_with_wrong_keys),
            },
        ),
        4,
    )
    verdict = byzflow.make_verdict(robust)
    assert sorted(verdict.suspects) == ["node 100", "node 101"]
    assert "rejected: node 102" in str(verdict)
    assert verdict == byzflow.make_verdict(tmp_path / "audit.log")
    assert caplog.messages[-len(verdict.lines()) :] == verdict.lines()
    assert (caplog.text.count("Verdict"), caplog.text.count("node 101 is suspect")) == (1, 1)
    assert [metrics["robust-suspects"] for metrics in result.train_metrics_clientapp.values()] == [0, 0, 2, 2]


def test_a_run_that_another_strategy_starts_ends_with_the_verdict(caplog):
    Strategy.start(Robust(FedAvg(), "bounded_mean", f=2), make_grid(), make_initial_model(), num_rounds=3)
    assert caplog.text.count("none of 7 participants stood out") == 1


def test_a_resumed_run_knows_its_suspects(tmp_path):
    for rounds in (3, 4):
        robust = Robust(FedAvg(), f=2, checkpoint=tmp_path)
        run_strategy(robust, make_grid(hostile={0: make_client(reply_with_far_model)}), rounds)
    verdict = byzflow.make_verdict(robust)
    assert (verdict.first_round, verdict.suspects) == (1, ["node 100"])


def test_nodes_that_leave_or_fail_are_named(tmp_path):
    def raise_runtime_error(message, arrays, metrics):
        raise RuntimeError("no disk")

    robust, clients = (
        Robust(FedAvg(), f=1, audit_file=tmp_path / "audit.jsonl"),
        make_grid(9, {0: make_client(raise_runtime_error)}),
    )
    nodes, away = clients.get_node_ids(), {1: {107, 108}, 2: {108}, 3: {108}}
    clients.get_node_ids = lambda: [node for node in nodes if node not in away.get(len(robust.audit), ())]
    run_strategy(robust, clients, 4)
    verdict = byzflow.make_verdict(robust)
    assert [(finding.participant, finding.kind) for finding in verdict.findings] == [
        ("node 100", "failed"),
        ("node 107", "missing"),
        ("node 108", "missing"),
    ]
    assert re.search(r"left\D*round 2\D*again\D*round 3\b", verdict.findings[1].evidence)
    assert re.search(r"left\D*round 2\D*$", verdict.findings[2].evidence)
    assert verdict == byzflow.make_verdict(tmp_path / "audit.jsonl")


@pytest.mark.parametrize(("aggregator", "idle_clients"), [("bounded_mean", CLIENTS), ("median", CLIENTS - 1)])
def test_a_model_that_never_changes_is_told(aggregator, idle_clients):
    def reply_with_unchanged_model(message, arrays, metrics):
        return make_reply(message, to_numpy(message.content["arrays"]), metrics)

    robust = Robust(FedAvg(), aggregator, f=2)
    clients = dict.fromkeys(range(idle_clients), make_client(reply_with_unchanged_model))
    run_strategy(robust, make_grid(hostile=clients), 2)
    assert "unchanged" in byzflow.make_verdict(robust).training


def test_rounding_errors_are_no_change_of_the_model():
    def reply_with_unchanged_model(message, arrays, metrics):
        return make_reply(message, to_numpy(message.content["arrays"]), metrics)

    robust = Robust(FedAvg(fraction_evaluate=0.0), "bounded_mean", f=2)
    clients = make_grid(10, dict.fromkeys(range(10), make_client(reply_with_unchanged_model)))
    run_strategy(robust, clients, 2, make_initial_model(precise=np.linspace(-1, 1, 20)))
    assert "unchanged" in byzflow.make_verdict(robust).training


def test_a_high_reported_loss_is_unusual_and_no_warning(tmp_path, caplog):
    def make_client_reporting_loss(loss):
        return make_client(
            lambda message, arrays, metrics: make_reply(message, arrays, {**metrics, "train_loss": loss})
        )

    robust = Robust(FedAvg(), "mean", f=0, audit_file=tmp_path / "audit.jsonl")
    run_strategy(
        robust,
        make_grid(
            hostile=dict.fromkeys(range(CLIENTS), make_client_reporting_loss(1.0))
            | {3: make_client_reporting_loss(9.0)}
        ),
        4,
    )
    verdict = byzflow.make_verdict(robust)
    assert [(finding.participant, finding.kind) for finding in verdict.findings] == [("node 103", "unusual")]
    assert verdict == byzflow.make_verdict(tmp_path / "audit.jsonl")
    assert {record.levelname for record in caplog.records if "unusual" in record.getMessage()} == {"INFO"}
    assert "training loss 9, others 1" in verdict.entries[0].reason


def test_a_frozen_array_hides_no_attacker():
    def reply_with_frozen_array(message, arrays, metrics):
        return make_reply(message, arrays | {"frozen": np.zeros(1_000_000, np.float32)}, metrics)

    def reply_reversed_with_frozen_array(message, arrays, metrics):
        return reply_with_reversed_update(message, arrays | {"frozen": np.zeros(1_000_000, np.float32)}, metrics)

    clients = make_grid(
        hostile=dict.fromkeys(range(CLIENTS), make_client(reply_with_frozen_array))
        | {0: make_client(reply_reversed_with_frozen_array)}
    )
    robust = Robust(FedAvg(fraction_evaluate=0.0), "bounded_mean", f=2)
    run_strategy(robust, clients, 3, make_initial_model(frozen=np.zeros(1_000_000, np.float32)))
    assert byzflow.make_verdict(robust).suspects == ["node 100"]


def test_a_small_declared_size_is_no_low_share():
    robust = Robust(FedAvg(), f=1, sizes={100 + place: 1000 if place else 1 for place in range(CLIENTS)})
    run_strategy(robust, make_grid(), 3)
    assert robust.audit[-1].weights[100] < 0.01
    assert byzflow.make_verdict(robust).findings == ()


def test_the_older_api_logs_its_verdict_with_flowers_summary(caplog):
    def shift_first_array(result):
        first, *others = parameters_to_ndarrays(result.parameters)
        return replace(result, parameters=ndarrays_to_parameters([first + 100, *others]))

    named = legacy.Robust(older_api.make_fedavg_with_fit_metrics(), f=2)
    older_api.run_fit_rounds(named, 4, {2: shift_first_array}, cids=[f"site {letter}" for letter in "abcdefg"])
    assert [line for line in caplog.messages if "is the client" in line] == [
        "aggregate_fit: node 3 is the client 'site c'"
    ]
    strategy = legacy.Robust(older_api.make_fedavg_with_fit_metrics(), f=2)
    older_api.run_fit_rounds(strategy, 3, {0: shift_first_array})
    for _ in range(2):
        logging.getLogger("flwr").info("[SUMMARY]")
    assert byzflow.make_verdict(strategy).suspects == ["node 100"]
    assert caplog.messages.count(byzflow.make_verdict(strategy).lines()[1]) == 1


@pytest.mark.parametrize("dtypes", [("f4", "f4", "f4"), ("f2", "f2", "f2"), ("f2", "f8", ">f4")])
@pytest.mark.parametrize("rows", [9, 1300, 8000])
def test_the_sample_has_the_coordinates_of_the_updates(dtypes, rows):
    generator, shapes = np.random.default_rng(0), {"z": (rows, 5), "a": (), "m": (3, 4, 6)}
    arrays = {name: generator.normal(size=shapes[name]).astype(d) for name, d in zip(shapes, dtypes, strict=True)}
    sent = SentModel.from_record(ArrayRecord({name: Array(values) for name, values in arrays.items()}), None)
    replies = [{name: generator.normal(size=a.shape[::-1]).T.astype(a.dtype) for name, a in arrays.items()}] * 3
    updates = sent.view_updates(replies, list(shapes))
    expected = updates.pick(torch.arange(updates.layout.d)[choose_coordinates(updates.layout.d)]).numpy()
    sample, _ = sample_updates([list(reply.values()) for reply in replies], list(sent.arrays.values()))
    np.testing.assert_array_equal(sample, expected, strict=True)


def test_more_suspects_than_f_are_logged_at_once_and_begin_the_verdict(tmp_path, caplog):
    robust = Robust(FedAvg(), "screened_mean", f=1, audit_file=tmp_path / "audit.jsonl")
    run_strategy(robust, make_grid(9, {0: make_client(reply_with_far_model), 1: make_client(reply_with_far_model)}), 5)
    assert caplog.text.count("round 3: 2 suspects took part") == 1
    assert '"auto" and f=2' in byzflow.make_verdict(robust).lines()[0]
    assert byzflow.make_verdict(tmp_path / "audit.jsonl").lines() == byzflow.make_verdict(robust).lines()


def test_a_later_round_does_not_change_a_state_that_the_app_has_read():
    robust = Robust(FedAvg(), "auto", f=1)
    run_strategy(robust, make_grid(), 2)
    table = robust.state["sender_evidence"]
    entry = table[100]
    run_strategy(robust, make_grid(), 2)
    assert table[100] is entry is not robust.state["sender_evidence"][100]


def test_the_scores_of_many_nodes_are_shared_and_never_changed():
    first = dict.fromkeys(range(10_000), 0.0)
    scores = [first]
    for number in range(1, 40):
        scores.append(update_scores(scores[-1], {0: number, -number: 1.0}))
    assert [(kept[0], len(kept)) for kept in scores] == [(k, 10_000 + k) for k in range(40)]
    assert scores[-1]._parts[-1] is first
    assert len(scores[-1]._parts) < 8
