"""Which replies `Robust` accepts, and how many of them must agree before it reads all in another way."""

from contextlib import nullcontext
from math import inf, nan
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import FederationError, SpecError
from byzflow.registry.spec import parse
from byzflow_flower import ClientLoss, Robust
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.replies import parts
from byzflow_flower.robust.replies.differences import ReplyReader
from byzflow_flower.robust.replies.server_model import ServerModel, choose_array_f
from byzflow_flower.robust.replies.validation import Reply, ReplyValidator
from byzflow_flower.robust.results.handover import Handover, StepFailed
from byzflow_flower.robust.results.scores import Scores, ScoreTolerance
from byzflow_flower.robust.waits import stragglers
from byzflow_flower.robust.wrapped.metric_functions import call_with_fallbacks
from tests.flower.federation import (
    make_client,
    make_client_with_metrics,
    make_grid,
    make_grid_from_update,
    make_reply,
    run_strategy,
    to_record,
)

ARRAYS = {"a": np.array([4.0, 0]), "b": np.zeros(1), "running_var": np.ones(1)}
WITHOUT_B = {name: ARRAYS[name] for name in ("a", "running_var")}


class OwnStep(FedAvg):
    def aggregate_train(self, server_round, replies):
        return None, None


def make_model(**more):
    model = ServerModel(None)
    model.record = to_record(ARRAYS | more)
    model.sent = SentModel.from_record(model.record, None)
    return model


def make_message(node, arrays=ARRAYS, examples=1, **records):
    content = RecordDict({"arrays": to_record(arrays), "metrics": MetricRecord({"examples": examples}), **records})
    return SimpleNamespace(metadata=SimpleNamespace(src_node_id=node), content=content, has_error=lambda: False)


def validate_messages(messages, spec="median", has_noise=False):
    participants = Participants(None)
    participants.asked["train"] = sorted({message.metadata.src_node_id for message in messages} - {99})
    validator = ReplyValidator(make_model(), participants, has_noise)
    return validator.validate_training(messages, "examples", parse(spec, f=2), 2)


@pytest.mark.parametrize(
    ("message", "reason", "is_malformed"),
    [
        (make_message(0), "answered already", False),
        (make_message(99), "not asked", False),
        (make_message(1, examples=0), "no examples", False),
        *((make_message(1, examples=value), "finite number > 0", True) for value in (-1, inf, nan, [1])),
        (make_message(1, ARRAYS | {"running_var": np.array([nan])}), "running_var", True),
        (make_message(1, more=to_record(ARRAYS)), "2 ArrayRecords", True),
        (make_message(1, WITHOUT_B), "lacks array 'b'", True),
    ],
)
def test_a_rejected_reply_has_its_reason(message, reason, is_malformed):
    (reply,), (rejection,) = validate_messages([make_message(0, examples=1e-9), message], has_noise=True)
    assert reply.examples == 1e-9
    assert reason in rejection.reason
    assert rejection.malformed == is_malformed


@pytest.mark.parametrize(
    ("spec", "partial", "rejected"),
    [("median", 2, 0), ("fltrust", 2, 2), ("fltrust", 3, 0), ("centered_clipping(tau=1)", 3, 3)],
)
def test_a_rule_that_needs_whole_models_rejects_other_parts(spec, partial, rejected):
    messages = [make_message(node, WITHOUT_B if node < partial else ARRAYS) for node in range(7)]
    replies, rejections = validate_messages(messages, spec)
    assert (len(replies), [entry.node_id for entry in rejections]) == (7 - rejected, list(range(rejected)))


def make_replies(*groups):
    """Return `count` replies for each (count, arrays)."""
    return [SimpleNamespace(arrays=arrays) for count, arrays in groups for _ in range(count)]


SMALL = ARRAYS | {"a": np.array([1.0, 0])}


@pytest.mark.parametrize(
    ("small", "large", "f", "is_refused"),
    [(3, 2, 1, True), (3, 3, 1, False), (2, 1, 1, True), (2, 0, 2, False), (3, 0, 2, True), (1, 2, 0, False)],
)
def test_only_a_majority_of_more_than_f_differences_is_refused(small, large, f, is_refused):
    replies = make_replies((small, SMALL), (large, ARRAYS))
    with pytest.raises(FederationError, match=f"{small} of {small + large}") if is_refused else nullcontext():
        ReplyReader(None, OwnStep()).check_replies(make_model().sent, replies, f, has_loss=False)


@pytest.mark.parametrize(
    ("earlier", "is_refused"), [([4, 4], True), ([4, 4, 4], False), ([4, 4, 2], True), ([4, 4, nan], True)]
)
def test_the_check_ends_after_three_rounds_of_clear_weights(earlier, is_refused):
    reader, sent = ReplyReader(None, OwnStep()), make_model().sent
    for value in earlier:
        reader.check_replies(sent, make_replies((3, ARRAYS | {"a": np.array([value, 0])})), 1, has_loss=False)
    with pytest.raises(FederationError, match="differences") if is_refused else nullcontext():
        reader.check_replies(sent, make_replies((3, SMALL)), 1, has_loss=False)


@pytest.mark.parametrize(
    ("with_copy", "without", "is_refused"), [(0, 2, False), (0, 3, True), (2, 3, True), (2, 2, False), (3, 3, False)]
)
def test_a_possible_tie_is_refused_only_if_more_than_f_leave_it_out(with_copy, without, is_refused):
    model = make_model(copy=ARRAYS["a"])
    replies = make_replies((with_copy, ARRAYS | {"copy": ARRAYS["a"]}), (without, ARRAYS))
    with pytest.raises(SpecError, match="tied=") if is_refused else nullcontext():
        model.match_returned_arrays([reply.arrays for reply in replies], 2)
    assert not model.ties.leaders


@pytest.mark.parametrize(("all_floats", "dtypes"), [(False, ["float32", "int64"]), (True, ["float32", "float64"])])
def test_a_privacy_wrapper_gets_integers_as_floats(all_floats, dtypes):
    model = make_model(b=np.zeros(1, np.float32), count=np.ones(1, np.int64))
    model.sent = SentModel.from_record(to_record(ARRAYS | {"b": np.zeros(1, np.float32)}), None)
    arrays = model.apply_update({"b": np.ones(1, np.float32)}, lambda name, array: None, all_floats)
    assert [arrays[name].dtype for name in ("b", "count")] == dtypes


@pytest.mark.parametrize(("spec", "replies", "f"), [("median", 9, 2), ("vetted_mean", 8, 3), ("vetted_mean", 3, 2)])
def test_with_validation_the_buffers_tolerate_any_minority(spec, replies, f):
    assert choose_array_f(parse(spec, f=2), 2, replies) == f


def hand_over(values, f=2):
    messages = [make_message(node, config=MetricRecord({"value": value})) for node, value in enumerate(values)]
    replies = [Reply(message, "metrics", message.content["metrics"], 1) for message in messages]
    return Handover(replies, Scores([], "examples", ScoreTolerance(f), None, {}), f, is_protected=True)


@pytest.mark.parametrize(
    ("values", "error", "expected"),
    [
        ([1] * 4, KeyError, StepFailed),
        ([1] * 4, TypeError, TypeError),
        ([1] * 5, KeyError, KeyError),
        ([1, 2, 3, 4, nan], TypeError, StepFailed),
    ],
)
def test_an_error_of_the_strategy_skips_the_step_only_if_protection_may_have_caused_it(values, error, expected):
    def fail(server_round, replies):
        raise error

    with pytest.raises(expected):
        hand_over(values).call_strategy(SimpleNamespace(aggregate_train=fail), 1, is_steering=False)


@pytest.mark.parametrize(("failed", "is_honest"), [(2, False), (3, True)])
def test_a_withheld_value_is_no_attack_if_more_than_3f_clients_reply(failed, is_honest):
    assert hand_over([1, 2, 3, 4] + [nan] * failed).has_honest_disagreement == is_honest


@pytest.mark.parametrize("protected", [[], ["other form"], [1]])
def test_a_metric_function_that_fails_on_any_values_of_the_usual_form_ends_the_run(protected):
    if protected == [1]:
        with pytest.raises(ZeroDivisionError):
            call_with_fallbacks(lambda values: 1 / 0, [1], lambda: protected, type)
    else:
        assert call_with_fallbacks(lambda values: 1 / 0, [1], lambda: protected, type) == {}


def test_f_failing_clients_cannot_end_a_run_whose_model_stays():
    def run(failing):
        def answer(message, arrays, metrics):
            return Message(Error(1, "broken"), reply_to=message)

        idle = make_client(lambda message, arrays, metrics: make_reply(message, message.content["arrays"], metrics))
        clients = {place: make_client(answer) if place < failing else idle for place in range(5)}
        return run_strategy(Robust(FedAvg(fraction_evaluate=0.0), "median", f=2), make_grid(5, clients), rounds=2)

    run(2)
    with pytest.raises(FederationError, match="3 clients failed"):
        run(3)


def test_validation_refuses_replies_that_are_differences():
    strategy = Robust(OwnStep(fraction_evaluate=0.0), server_loss=lambda model: 1.0)
    grid = make_grid_from_update(lambda sent, place: {"a": np.zeros(2)}, n=3)
    with pytest.raises(FederationError, match="for gradients, also remove server_loss"):
        run_strategy(strategy, grid, 1, to_record({"a": np.ones(2)}))


@pytest.mark.parametrize("fault", ["nan", "excluded later"])
def test_a_validator_that_fails_leaves_the_others_to_validate(fault):
    def evaluate(message, metrics):
        loss = nan if message.metadata.dst_node_id == 100 else 2.0
        return Message(RecordDict({"metrics": MetricRecord({"eval_loss": loss})}), reply_to=message)

    grid = make_grid(3, dict.fromkeys(range(3), make_client(evaluate=evaluate)))
    validators = Robust(FedAvg(), server_loss=ClientLoss([100, 101]))._run.aggregator.validators
    model = to_record(ARRAYS)
    validators.begin_round(FedAvg(), 2, model, grid, [100] if fault == "excluded later" else [])
    assert validators.repeat_until_consistent(lambda loss: loss(model), validators) == 2
    assert "no loss from node 100," in validators.problem
    assert (100 in validators.absent) == (fault == "excluded later")
    validators.wait_for_nodes(make_grid(1), is_resumed=True)


def test_the_distances_of_a_large_model_are_estimated_from_spans_of_all_arrays(monkeypatch):
    monkeypatch.setattr(parts, "SPAN_WIDTH", 2)
    sent = SentModel.from_record(to_record({"a": np.zeros(199), "b": np.zeros(201)}))
    models = [{name: array + shift for name, array in sent.arrays.items()} for shift in (1, 3)]
    distances = parts._estimate_distances(sent.view_updates(models, ["a", "b"]), sent.arrays)
    assert distances.tolist() == pytest.approx([20, 60])


@pytest.mark.parametrize(("asked", "expected"), [(3, None), (4, None), (5, 4), (7, 69 / 7)])
def test_an_evaluation_of_fewer_than_2f_plus_one_clients_has_no_twin(asked, expected):
    strategy = Robust(FedAvg(), "median", f=2)
    sites = {place: make_client_with_metrics({"num-examples": 1, "score": place**2}) for place in range(asked)}
    grid = make_grid(asked, sites)
    replies = grid.send_and_receive(strategy.configure_evaluate(1, to_record(ARRAYS), ConfigRecord(), grid))
    assert strategy.aggregate_evaluate(1, replies).get("robust-score") == pytest.approx(expected)


def test_an_error_of_the_strategy_on_an_unknown_label_skips_the_step():
    messages = [make_message(node, config=ConfigRecord({"site": name})) for node, name in enumerate("abcde")]
    replies = [Reply(message, "metrics", message.content["metrics"], 1) for message in messages]
    labelled = Handover(replies, Scores([], "examples", ScoreTolerance(2), None, {}), 2, is_protected=True)
    with pytest.raises(StepFailed, match="unknown 'site'"):
        labelled.call_strategy(SimpleNamespace(aggregate_train=lambda *arguments: {}["a"]), 1, is_steering=False)


@pytest.mark.parametrize(("seconds", "timeouts"), [(98.9, 0), (99, 1)])
def test_a_missing_reply_is_a_timeout_only_if_the_step_has_waited_for_it(seconds, timeouts, monkeypatch):
    monkeypatch.setattr(stragglers, "time", SimpleNamespace(monotonic=lambda: seconds))
    watcher = stragglers.Stragglers()
    watcher.timeout = 100
    messages = [SimpleNamespace(metadata=SimpleNamespace(dst_node_id=node, message_id=str(node))) for node in range(3)]
    watcher.finish_step(stragglers.Step("train", messages, 0, arrivals={0: 1, 1: 1}, has_grace=True), [])
    assert (watcher._timeouts["train"].counts[2], list(watcher.requests)) == (timeouts, ["2"] * timeouts)


@pytest.mark.parametrize(("members", "is_awaited"), [(4, True), (5, False)])
def test_a_step_stops_waiting_only_for_a_minority_of_hung_nodes(members, is_awaited):
    watcher = stragglers.Stragglers(hung_timeouts=1)
    watcher._grid = SimpleNamespace()
    watcher._timeouts["train"].add_step([0, 1], asked=9)
    assert watcher._probe_hung_nodes("train", [], range(members)) == (set() if is_awaited else {0, 1})
