"""Flower apps with "auto": the exclusion of a client, validation data, and the warnings about the clipping."""

import logging

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import GossipStrategy, LocalGrid, Robust, gossip_client
from tests.flower import federation

NAMES = ("shared", "1", "2", "3", "4", "5")
START = ArrayRecord({name: Array(np.full(200, 100.0)) for name in NAMES})


def make_app_changing_updates(change_update, report_loss=lambda node, number: 1.0):
    """`change_update(node, round, name, update)` returns the update to send, or None to omit the array."""
    app = ClientApp()

    @app.train()
    def handle_train(message, context):
        node = context.node_id
        number = message.content["config"]["server-round"]
        generator = np.random.default_rng([node, number])
        arrays = ArrayRecord()
        for name, array in message.content["arrays"].items():
            update = change_update(node, number, name, generator.normal(1, 1, 200))
            if update is not None:
                arrays[name] = Array(array.numpy() + update)
        metrics = MetricRecord({"num-examples": 10, "train_loss": report_loss(node, number)})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    return app


def train_five_clients(app, rounds, aggregator="auto", **options):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=1, **options)
    result = strategy.start(LocalGrid(dict.fromkeys(range(1, 6), app)), START, rounds)
    return strategy, np.concatenate(result.arrays.to_numpy_ndarrays())


def negate_node_2_through_round_6(node, number, name, update):
    return -update if node == 2 and number <= 6 else update


@pytest.mark.medium
def test_the_log_has_one_line_for_the_exclusion_and_one_for_the_return(caplog):
    caplog.set_level(logging.INFO, "flwr")
    strategy, _ = train_five_clients(make_app_changing_updates(negate_node_2_through_round_6), 16)
    assert caplog.text.count("node 2 is excluded") == caplog.text.count("node 2 is no longer excluded") == 1
    assert strategy.audit[5].weights[2] == 0
    assert strategy.audit[-1].weights[2] == pytest.approx(0.2, abs=0.01)
    assert byzflow.make_verdict(strategy).suspects == ["node 2"]


@pytest.mark.medium
def test_repeated_exclusions_of_a_node_are_logged_only_on_request(caplog):
    caplog.set_level(logging.DEBUG, "flwr")
    train_five_clients(
        make_app_changing_updates(lambda node, number, *rest: negate_node_2_through_round_6(node, number % 16, *rest)),
        22,
    )
    levels = [entry.levelname for entry in caplog.records if "node 2 is excluded" in entry.getMessage()]
    assert levels == ["INFO", "DEBUG"]


def test_a_client_that_repeats_its_reply_is_suspect_also_after_a_resume(tmp_path):
    first = {}

    def repeat_reply_from_round_4(message, arrays, metrics):
        if message.content["config"]["server-round"] >= 4:
            arrays = first.setdefault("arrays", arrays)
        return federation.make_reply(message, arrays, metrics)

    for rounds in (5, 8):
        strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, checkpoint=tmp_path)
        federation.run_strategy(
            strategy, federation.make_grid(5, {1: federation.make_client(repeat_reply_from_round_4)}), rounds
        )
    assert list(strategy.audit[1].suspects) == [101]
    assert "repeats its previous reply" in strategy.audit[1].suspects[101]


@pytest.mark.medium
def test_a_resumed_run_keeps_the_exclusion(tmp_path):
    app = make_app_changing_updates(negate_node_2_through_round_6)
    train_five_clients(app, 3, checkpoint=tmp_path)
    np.testing.assert_allclose(train_five_clients(app, 6, checkpoint=tmp_path)[1], train_five_clients(app, 6)[1])


@pytest.mark.medium
def test_clients_that_send_different_arrays_are_still_judged():
    def omit_own_array(node, number, name, update):
        return None if name == str(node) else negate_node_2_through_round_6(node, number, name, update)

    strategy, _ = train_five_clients(make_app_changing_updates(omit_own_array), 5)
    assert not strategy.audit[-1].rejected
    assert strategy.audit[-1].weights[2] == 0


def test_validation_data_find_a_harm_that_the_directions_hide():
    app = make_app_changing_updates(
        lambda node, number, name, update: -update if (node, name) == (2, "shared") else update
    )
    assert train_five_clients(app, 1)[0].audit[0].weights[2] > 0.1
    strategy, _ = train_five_clients(app, 1, server_loss=lambda model: 102 - model["shared"].numpy().mean())
    assert strategy.audit[0].weights[2] == 0


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("change_update", "options", "sparse", "personal"),
    [
        (lambda node, number, name, update: update * (update > 2.5), {}, 1, 0),
        (lambda node, number, name, update: update * (update > 2.5), {"server_loss": lambda model: 1.0}, 0, 0),
        (lambda node, number, name, update: update * (name == "shared"), {}, 0, 0),
        (lambda node, number, name, update: update * (name in ("shared", str(node))), {}, 0, 0),
        (lambda node, number, name, update: update * (name == "shared" or name == str(node) == "2"), {}, 0, 1),
    ],
    ids=["top-k", "top-k with validation", "frozen layers", "own heads", "the head of one site"],
)
def test_each_warning_about_the_clipping_is_given_once(caplog, change_update, options, sparse, personal):
    train_five_clients(make_app_changing_updates(change_update), 6, **options)
    assert caplog.text.count("the updates are sparse") == sparse
    assert caplog.text.count("personal layers") == personal


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("onset", "suspects"), [(0, []), (4, ["node 3"])])
def test_a_loss_that_jumps_makes_a_suspect_and_one_that_was_always_high_does_not(onset, suspects):
    app = make_app_changing_updates(
        lambda *arguments: arguments[-1], lambda node, number: 40.0 if node == 3 and number > onset else 1.0
    )
    verdict = byzflow.make_verdict(train_five_clients(app, 8)[0])
    assert verdict.suspects == suspects
    assert ("has jumped" if onset else "40 times the median loss") in str(verdict)


def test_nobody_is_accused_if_the_updates_cancel_from_the_start():
    updates = np.random.default_rng(0).normal(size=(5, 200))
    updates[0] = -updates[1:].sum(0)
    strategy, _ = train_five_clients(make_app_changing_updates(lambda node, *_: updates[node - 1]), 8, "bounded_mean")
    assert byzflow.make_verdict(strategy).suspects == []


@pytest.mark.medium
def test_gossip_clients_keep_their_evidence_in_their_context():
    app = make_app_changing_updates(negate_node_2_through_round_6)
    gossip_client(app, "auto", f=1)
    strategy = GossipStrategy("complete", nodes=5)
    strategy.start(LocalGrid(dict.fromkeys(range(1, 6), app)), START, num_rounds=14)
    dropped = {node: [entry.node_id for entry in entries] for node, entries in strategy.audit[5].dropped.items()}
    assert dropped == {1: [2], 3: [2], 4: [2], 5: [2]}
    assert not strategy.audit[-1].dropped
