"""What `Robust` does besides refusing bad replies: bounds, weights, audit, too few replies."""

import re

import numpy as np
import pytest
from flwr.app import ArrayRecord, Error, Message, MetricRecord
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedXgbBagging,
    FedXgbCyclic,
)

import byzflow
from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow_flower import Rejection, Robust, RoundAudit
from tests.flower.faulty_clients import raise_connection_error, reply_with_far_model
from tests.flower.federation import (
    BATCH_NORM,
    CLIENTS,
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

# -- bounds are checked before anything is sent


@pytest.mark.parametrize(
    ("wrong", "named"), [(FedAvg, "the class FedAvg: pass an instance.*"), (3, "int"), ("FedAvg", "str")]
)
def test_a_non_strategy_is_refused_at_once(wrong, named) -> None:
    with pytest.raises(TypeError, match=rf"wraps a strategy.*got {named}$"):
        Robust(wrong, "median")


def test_too_few_clients_for_the_rule_are_an_error_at_the_start() -> None:
    requests = []
    app = make_client(lambda message, arrays, metrics: requests.append(message))
    with pytest.raises(FederationError, match=r"7 nodes.*krum\(f=3\) needs 9"):
        run_strategy(Robust(FedAvg(), "krum", f=3), make_grid(hostile=dict.fromkeys(range(CLIENTS), app)))
    assert not requests


@pytest.mark.parametrize(
    ("spec", "options", "error", "expected_text"),
    [
        ("krumm", {"f": 1}, SpecError, "did you mean"),
        ("nnm(f=2) | krum", {}, SpecError, "needs f"),
        ("nnm", {"f": 1}, SpecError, "is (an attack|not an aggregator)"),
        ("alie", {"f": 1}, SpecError, "is (an attack|not an aggregator)"),
        ("krum(f=1)", {"examples_cap": 5}, SpecError, "remove examples_cap"),
        ("mean", {"examples_cap": -1}, SpecError, r"examples_cap.*> 0, got -1"),
        ("mean", {"examples_cap": float("nan")}, SpecError, "examples_cap must be a finite"),
        ("mean", {"buffers": "mean"}, SpecError, r"'median' or 'server'.*got 'mean'"),
        ("mean", {"examples_cap": "5"}, ArgumentError, "examples_cap must be a number"),
        ("mean", {"trained": [0]}, ArgumentError, "trained must be patterns"),
        ("mean", {"tied": ["a", "b"]}, ArgumentError, "tied must map names"),
        ("mean", {"tied": {"a": "b", "b": "c"}}, SpecError, "'b' on both sides"),
        ("fltrust", {"f": 1, "server_update": 3}, ArgumentError, "server_update must be a function"),
    ],
)
def test_wrong_options_are_an_error_when_it_is_made(spec, options, error, expected_text) -> None:
    with pytest.raises(error, match=expected_text):
        Robust(FedAvg(), spec, **options)


@pytest.mark.parametrize("trees", [FedXgbBagging, FedXgbCyclic])
def test_trees_are_refused(trees) -> None:
    with pytest.raises(TypeError, match="sends trees, not vectors"):
        Robust(trees(), "median")
    with pytest.raises(TypeError, match="sends trees"):
        Robust(DifferentialPrivacyServerSideFixedClipping(trees(), 0.1, 1.0, 7), "median")


def test_models_that_are_no_vectors_are_refused() -> None:
    with pytest.raises(ValueError, match="none of the arrays sent"):
        run_strategy(Robust(FedAvg(), "median"), make_grid(), arrays=to_record({"counts": np.arange(3)}))
    with pytest.raises(ValueError, match="array 'w' is complex64"):
        run_strategy(Robust(FedAvg(), "median"), make_grid(), arrays=to_record({"w": np.zeros(3, np.complex64)}))


def test_clients_must_be_sent_the_same_model() -> None:
    class PersonalModelFedAvg(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            other = {name: values + 1 for name, values in to_numpy(arrays).items()}
            messages[2].content = type(messages[2].content)({"arrays": to_record(other)})
            return messages

    with pytest.raises(ValueError, match="one model"):
        run_strategy(Robust(PersonalModelFedAvg(), "median"), make_grid())


@pytest.mark.parametrize("name", ["min_train_nodes", "min_evaluate_nodes", "min_available_nodes"])
def test_a_minimum_that_a_lost_node_would_freeze_is_warned_about_once(name, caplog) -> None:
    run_strategy(Robust(FedAvg(**{name: 6}), "trimmed_mean", f=2), make_grid())
    warnings = [log_record.getMessage() for log_record in caplog.records if log_record.levelname == "WARNING"]
    assert len(warnings) == 1
    assert re.search(f"{name}=6.*f=2 only 5 of the 7 ", warnings[0])


def test_no_warning_where_there_is_no_danger(caplog) -> None:
    run_strategy(Robust(FedAvg(min_train_nodes=5), "trimmed_mean", f=2), make_grid())
    assert not [log_record for log_record in caplog.records if log_record.levelname == "WARNING"]


# -- f stays f


def test_missing_clients_vote_for_no_change_where_too_few_replies_are_left() -> None:
    lossy = GridWithLostReplies(make_grid(hostile={0: make_client(raise_connection_error)}), lost={101})
    robust = Robust(FedAvg(), "trimmed_mean", f=2)  # five replies are enough
    run_strategy(robust, lossy, 1)
    assert (robust.audit[0].operator, robust.audit[0].votes) == ("trimmed_mean(f=2)", 0)
    assert robust.audit[0].rejected == (
        Rejection(100, "error 2: ConnectionError: gone", malformed=False),
        Rejection(101, "no reply", malformed=False),
    )
    robust = Robust(FedAvg(), "krum", f=2)  # which needs seven
    run_strategy(robust, lossy, 1)
    assert (robust.audit[0].operator, robust.audit[0].votes) == ("krum(f=2)", 2)


def test_missing_clients_are_logged_at_growing_intervals(caplog) -> None:
    robust = Robust(FedAvg(), "krum", f=2)
    run_strategy(robust, GridWithLostReplies(make_grid(), lost={101, 104}), 9)
    warnings = [
        log_record.getMessage() for log_record in caplog.records if "count as 'no change'" in log_record.getMessage()
    ]
    assert [re.search(r"round (\d)", line)[1] for line in warnings] == ["1", "2", "4", "8"]
    assert re.search(r"only 5 replies.* 2 of the other", warnings[0])
    assert re.search(r"Missing: 101, 104\..*timeout", warnings[0])
    assert [audit.votes for audit in robust.audit] == [2] * 9


def test_the_warning_counts_the_missing_clients_that_do_not_vote(caplog) -> None:
    robust = Robust(FedAvg(), "median", f=2)  # which needs five
    run_strategy(robust, GridWithLostReplies(make_grid(), lost={101, 102, 104}), 1)
    assert "so 1 of the other clients count" in caplog.text
    assert re.search(r"3 clients.*omitted.*101, 102, 104\.", caplog.text)


def test_three_clients_and_one_that_breaks_go_on() -> None:
    robust = Robust(FedAvg(), "trimmed_mean", f=1)
    result = run_strategy(robust, make_grid(3, hostile={0: make_client(raise_connection_error)}))
    assert measure_target_distance(result.arrays) < 1
    assert {audit.kept_model for audit in robust.audit} == {""}


def test_more_malformed_replies_than_f_are_reported(caplog) -> None:
    wrong = make_client(lambda message, arrays, metrics: make_reply(message, {}, metrics))
    run_strategy(Robust(FedAvg(), "trimmed_mean", f=1), make_grid(hostile={0: wrong, 1: wrong}), 1)
    assert re.search(r"2 malformed.*f=1", caplog.text)


def test_no_reply_at_all_keeps_the_model_and_says_so(caplog) -> None:
    inner = FedAdam()
    robust = Robust(inner, f=1)
    before = make_initial_model(**BATCH_NORM)
    result = run_strategy(robust, GridWithLostReplies(make_grid(), lost=range(100, 107)), 2, before)
    assert to_numpy(result.arrays).keys() == to_numpy(before).keys()
    for name, values in to_numpy(before).items():
        np.testing.assert_array_equal(to_numpy(result.arrays)[name], values)
    assert [audit.kept_model for audit in robust.audit] == ["no reply can be used"] * 2
    assert inner.m_t is None  # the optimiser did not step
    assert re.search(r"round 2: model kept.*no reply", caplog.text)
    assert result.train_metrics_clientapp[2] == {"robust-rejected": 0, "robust-missing": 7, "robust-suspects": 0}


def test_training_goes_on_after_a_round_without_replies() -> None:
    failing_round = 2

    def fail_in_one_round(message, arrays, metrics):
        if message.content["config"]["server-round"] == failing_round:
            raise ConnectionError("gone")
        return make_reply(message, arrays, metrics)

    app = make_client(fail_in_one_round)
    robust = Robust(FedAvgM(server_learning_rate=1.0), "median")
    result = run_strategy(robust, make_grid(hostile=dict.fromkeys(range(CLIENTS), app)), 4)
    assert [bool(audit.kept_model) for audit in robust.audit] == [False, True, False, False]
    assert measure_target_distance(result.arrays) < 1


def test_nodes_that_leave_for_good_do_not_lower_f() -> None:
    class GridWithLeavingNodes(GridWithLostReplies):
        def get_node_ids(self):
            return sorted(set(self.inside.get_node_ids()) - set(self.lost))

    lossy = GridWithLeavingNodes(
        make_grid(hostile={0: make_client(reply_with_far_model), 1: make_client(reply_with_far_model)}), lost=set()
    )
    robust = Robust(FedAvg(min_evaluate_nodes=0, fraction_evaluate=0), f=2)
    middle = run_strategy(robust, lossy, 3)
    lossy.lost = {103, 104, 105, 106}  # two of the three that stay are malicious
    assert (
        measure_target_distance(run_strategy(robust, lossy, 3, middle.arrays).arrays)
        < measure_target_distance(middle.arrays) + 0.1
    )
    assert [audit.votes for audit in robust.audit] == [0, 0, 0, 2, 2, 2]


def test_replies_that_nobody_asked_for_do_not_count_and_leave_f_alone() -> None:
    class GridWithRepeatedReply(GridWithLostReplies):
        def send_and_receive(self, messages, *, timeout=None):
            replies = super().send_and_receive(messages, timeout=timeout)
            return [*replies, *replies[:1]]

    robust = Robust(FedAvg(fraction_evaluate=0.0), "trimmed_mean", f=3)
    run_strategy(robust, GridWithRepeatedReply(make_grid(), lost=()), 1)
    assert [rejection.reason for rejection in robust.audit[0].rejected] == ["it was not asked, or has answered already"]
    assert robust.audit[0].operator == "trimmed_mean(f=3)"
    assert len(robust.audit[0].weights) == CLIENTS


def test_no_training_asked_for() -> None:
    result = run_strategy(Robust(FedAvg(fraction_train=0.0), "median"), make_grid(), 1)
    assert result.train_metrics_clientapp == {}
    assert "accuracy" in result.evaluate_metrics_clientapp[1]


# -- what clients claim to have


def make_clients_claiming_sizes(*numbers):
    return {
        place: make_client(
            lambda message, arrays, metrics, n=n: make_reply(message, arrays, metrics | {"num-examples": n})
        )
        for place, n in enumerate(numbers)
    }


def test_claims_are_ignored() -> None:
    claimed = run_strategy(
        Robust(FedAvg(), "mean"), make_grid(hostile=make_clients_claiming_sizes(1, 2, 3, 10**12, 5, 6, 7)), 1
    )
    equal = run_strategy(Robust(FedAvg(), "mean"), make_grid(), 1)
    for name, values in to_numpy(equal.arrays).items():
        np.testing.assert_array_equal(to_numpy(claimed.arrays)[name], values)


def test_claims_below_the_cap_weigh_as_in_plain_flower() -> None:
    claims = (1, 2, 3, 40, 5, 6, 7)
    plain = run_strategy(FedAvg(), make_grid(hostile=make_clients_claiming_sizes(*claims)), 2)
    robust = Robust(FedAvg(), "mean", examples_cap=50)
    capped = run_strategy(robust, make_grid(hostile=make_clients_claiming_sizes(*claims)), 2)
    for name, values in to_numpy(plain.arrays).items():
        np.testing.assert_allclose(to_numpy(capped.arrays)[name], values, rtol=0, atol=1e-6)
    assert robust.audit[0].weights[103] == pytest.approx(40 / sum(claims))


def test_a_claim_weighs_no_more_than_the_cap() -> None:
    robust = Robust(FedAvg(), "mean", examples_cap=20)
    run_strategy(robust, make_grid(hostile=make_clients_claiming_sizes(10, 10, 10, 10**12, 10, 10, 10)), 1)
    assert robust.audit[0].weights[103] == pytest.approx(20 / 80)


# -- the audit


def test_the_audit_has_the_weight_of_each_client() -> None:
    robust = Robust(FedAvg(), "krum", f=1)
    result = run_strategy(
        robust, make_grid(hostile={0: make_client(reply_with_far_model), 6: make_client(raise_connection_error)}), 2
    )
    first = robust.audit[0]
    assert isinstance(first, RoundAudit)
    assert first.server_round == 1
    assert first.weights.keys() == {100, 101, 102, 103, 104, 105}
    assert sorted(first.weights.values()) == [0, 0, 0, 0, 0, 1]
    assert first.weights[100] == 0
    metrics = result.train_metrics_clientapp[1]
    del metrics["loss"], metrics["robust-loss"]
    weights = {"robust-lowest-weight": 0, "robust-highest-weight": 1}
    assert metrics == {"robust-rejected": 0, "robust-missing": 1, "robust-suspects": 0, **weights}
    assert MetricRecord.inflate(metrics.deflate()) == metrics


def test_log_lines_are_short_for_many_nodes() -> None:
    audit = RoundAudit(4, "median", {node: node / 4950 for node in range(100)}, (Rejection(7, "late"),))
    assert sum(line.count("weighs") for line in audit.lines()) == 24


def test_the_lines_of_an_audit_have_each_weight_and_reason_as_in_version_0_2() -> None:
    rejected = tuple(Rejection(node, "late") for node in range(10, 22))
    text = "\n".join(RoundAudit(4, "median", {node: node / 45 for node in range(10)}, rejected).lines())
    assert all(f"node {node} weighs {node / 45:.4f}" in text for node in range(10))
    assert all(f"node {entry.node_id} rejected: late" in text for entry in rejected)


def test_the_summary_logs_the_settings_of_both_strategies(caplog) -> None:
    run_strategy(Robust(FedAvg(fraction_train=0.9), "arc | nnm | trimmed_mean", f=1), make_grid(), 1)
    assert "Robust aggregation: arc(f=1) | nnm(f=1) | trimmed_mean(f=1)" in caplog.text
    assert "Self-reported example counts: ignored" in caplog.text
    assert "Fraction: train (0.90)" in caplog.text


# -- rules with state, and chains


def test_the_state_of_an_aggregator_is_passed_to_its_next_call() -> None:
    robust = Robust(FedAvg(), "bucketing(s=2) | median", f=1)
    run_strategy(robust, make_grid(), 3)
    assert robust.state["round"] == 3


def test_an_operator_can_be_given() -> None:
    operator = byzflow.parse("nnm | median", f=2)
    assert Robust(FedAvg(), operator).f == 2
    assert Robust(FedAvg(), "krum(f=1)").f == 1


def test_arrival_order_decides_nothing() -> None:
    class GridWithReversedReplies(GridWithLostReplies):
        def send_and_receive(self, messages, *, timeout=None):
            return super().send_and_receive(messages, timeout=timeout)[::-1]

    same = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {name: np.ones_like(v) for name, v in arrays.items()}, metrics
        )
    )
    results = [
        Robust(FedAvg(), "krum", f=2),
        Robust(FedAvg(), "krum", f=2),
    ]
    client_apps = dict.fromkeys(range(CLIENTS), same)  # all replies are equal: which wins is a tie
    run_strategy(results[0], make_grid(hostile=client_apps), 1)
    run_strategy(results[1], GridWithReversedReplies(make_grid(hostile=client_apps), lost=()), 1)
    assert results[0].audit[0].weights == results[1].audit[0].weights


def test_the_callers_model_is_not_written_to() -> None:
    before = make_initial_model(**BATCH_NORM)
    copy = ArrayRecord(dict(before))
    run_strategy(Robust(FedAvgM(server_momentum=0.5), "median"), make_grid(), 2, before)
    assert before == copy


def test_messages_are_the_wrapped_strategys_own() -> None:
    class ReplyRecordingFedAvg(FedAvg):
        replies: list[Message] = []  # noqa: RUF012

        def aggregate_train(self, server_round, replies):
            self.replies = list(replies)
            return super().aggregate_train(server_round, self.replies)

    recorder = ReplyRecordingFedAvg()
    run_strategy(Robust(recorder, "median"), make_grid(hostile={2: make_client(raise_connection_error)}), 1)
    assert sorted(reply.metadata.src_node_id for reply in recorder.replies) == [100, 101, 103, 104, 105, 106]
    assert len({bytes(reply.content["arrays"]["layer.weight"].data) for reply in recorder.replies}) == 1


def test_an_error_of_the_superlink_rejects_only_the_lost_node() -> None:
    class GridWithSuperLinkError(GridWithLostReplies):
        def send_and_receive(self, messages, *, timeout=None):
            messages = list(messages)
            error_replies = [Message(Error(3, "node unavailable"), reply_to=message) for message in messages[:1]]
            for error_reply in error_replies:
                vars(error_reply.metadata)["_src_node_id"] = 1  # as Flower does
            return [*super().send_and_receive(messages, timeout=timeout), *error_replies]

    robust = Robust(FedAvg(fraction_evaluate=0.0), "trimmed_mean", f=2)
    run_strategy(robust, GridWithSuperLinkError(make_grid(), lost={100}), 1)
    assert [(rejection.node_id, rejection.reason) for rejection in robust.audit[0].rejected] == [(100, "no reply")]
