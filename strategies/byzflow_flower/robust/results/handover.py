"""The replies that the wrapped strategy gets in a round, and the call of its step with them."""

import copy
import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from functools import partial
from statistics import mode
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.exception import AggregationError

from byzflow.errors import FederationError, format_error
from byzflow_flower.arrays.records import select_records
from byzflow_flower.robust.replies.claims import as_float, get_value_layout, protect_claims
from byzflow_flower.robust.replies.validation import Reply
from byzflow_flower.robust.results.scores import Scores
from byzflow_flower.robust.wrapped.metric_functions import (
    MetricFunction,
    call_with_fallbacks,
    is_from_flower,
    patch_metric_functions,
)
from byzflow_flower.robust.wrapped.wrapping import list_nested_strategies, skip_inner_reply_checks

# Each client chooses the name of the record with its number of examples.
MAIN_RECORD = None


class StepFailed(FederationError):
    """Raised when the wrapped strategy needs a value that is withheld, or cannot use a client's label."""


class Handover:
    """The replies for the wrapped strategy's `aggregate_train`, made from the accepted ones.

    With `is_protected`, all clients get the same values: see `protect_claims`. Otherwise each keeps its own.
    """

    def __init__(self, replies: Sequence[Reply], scores: Scores, f: int, is_protected: bool) -> None:
        self._scores = scores
        self._weighted_by = scores.weighted_by
        self._f = f
        self._is_protected = is_protected
        record_names = [(reply.arrays_name, reply.metrics_name) for reply in replies]
        self._arrays_name, self._metrics_name = mode(record_names or [("arrays", "metrics")])
        self._claims = [_flatten_values(reply.message.content, reply.metrics_name) for reply in replies]
        self._protected = protect_claims(self._claims, f)
        self._replies = replies
        self._contents: list[RecordDict] = []  # which the strategy gets in place of theirs
        self.messages: list[Message] = []
        self._plain_means: Mapping[str, Any] = {}  # of the metrics that the step got as trimmed estimates
        for reply, protected in zip(replies, self._protected.values, strict=True):
            if is_protected:
                content = self._build_content(protected)
            else:
                content = RecordDict({**reply.message.content, reply.metrics_name: MetricRecord(dict(reply.metrics))})
            self._contents.append(content)
            self.messages.append(_copy_message(reply.message, content))

    def set_models(self, models: Iterable[ArrayRecord]) -> None:
        """Put one model into each reply that the strategy gets, in the order of the replies."""
        for reply, content, model in zip(self._replies, self._contents, models, strict=True):
            name = self._arrays_name if self._is_protected else reply.arrays_name
            content[name] = model.copy()  # strategies empty the records that they get

    def set_metric(self, name: str, values: Sequence[float]) -> None:
        """Overwrite one metric, such as the number of examples, in each reply that the strategy gets."""
        for content, value in zip(self._contents, values, strict=True):
            records = select_records(content, MetricRecord).values()
            next(record for record in records if self._weighted_by in record)[name] = value

    def pad_replies(self, count: int, model: ArrayRecord, request: Message) -> None:
        """Add replies with this model until there are `count`.

        Each is a copy of `request`, with the first client's protected values. Metric functions do not get them.
        """
        while len(self.messages) < count:
            content = self._build_content(self._protected.values[0] if self._replies else {})
            content[self._arrays_name] = model.copy()
            self.messages.append(_copy_message(request, content))

    def call_strategy(self, strategy: Any, server_round: int, is_steering: bool) -> tuple[Any, MetricRecord]:
        """Return the model from the strategy's `aggregate_train`, and its metrics with their twins.

        With `is_steering`, the step may compute the model from the result of a metric function, so that is protected.

        Raises StepFailed for an error that a withheld value, a client's label or too few replies may have caused. Other
        errors pass unchanged. Afterwards, the arrays of the clients' replies are released.
        """
        layers = list_nested_strategies(strategy)
        name = "train_metrics_aggr_fn"
        functions = [vars(layer).get(name) for layer in layers]
        if is_steering or all(is_from_flower(function) for function in functions if callable(function)):
            for reply in self._replies:  # Flower's loop holds them until the next round's replies are all there
                reply.release_arrays()
        try:
            with patch_metric_functions(layers, name, partial(self._aggregate_metrics, is_steering)):
                arrays, metrics = strategy.aggregate_train(server_round, list(self.messages))
        except (LookupError, StopIteration, TypeError, AggregationError) as error:
            has_too_few_replies = self._f and len(self._replies) <= 2 * self._f
            may_lack_name = has_too_few_replies and not isinstance(error, TypeError)  # of a record or a metric
            may_lack_value = self._is_protected and (self._protected.withheld or self._protected.labels)
            if not (may_lack_value or may_lack_name):
                raise
            raise StepFailed(f"the strategy raised {format_error(error):.200}; {self._explain_failure()}") from error
        finally:
            for reply in self._replies:
                reply.release_arrays()
        reported = MetricRecord(dict(metrics or {}))
        for key, mean in self._plain_means.items():
            if key in reported and reported[key] == self._scores.trimmed.get(key):  # the step has passed it on
                reported[key] = mean
        return arrays, self._scores.add_twins(reported)

    @property
    def has_honest_disagreement(self) -> bool:
        """Whether a value is withheld although there are so many replies that malicious clients are not the cause."""
        return self._is_protected and bool(self._protected.withheld) and len(self._replies) > 3 * self._f

    @property
    def has_labels(self) -> bool:
        """Whether each client has chosen a value that the strategy gets."""
        return bool(self._protected.labels)

    def find_reported_median(self, reported: Mapping[str, Any]) -> tuple[str, bool]:
        """Return a metric of the step that equals a median in which more than f clients differ, or its sum; or "".

        The flag tells whether it is the very object from a reply, as `max` returns it. An equal value may be chance, or
        the work of f clients, who can move a median to a number such as the round.
        """
        medians = []
        for key, median in self._protected.values[0].items():
            if not isinstance(median, int | float):
                continue
            dissenters = sum(claims.get(key) != median for claims in self._claims)
            if dissenters > self._f:
                medians.append(median)
        given = [*self._scores.trimmed.values(), *self._scores.twins.values(), *self._plain_means.values()]
        totals = [count * as_float(median) for median in medians for count in (1, len(self._replies))]
        similar = ""
        for name, value in reported.items():
            if isinstance(value, float) and any(value is median for median in medians):  # Python shares small ints
                return name, True
            is_own = isinstance(value, int | float) and not any(value is other for other in given)
            if is_own and any(math.isclose(as_float(value), total) for total in totals):
                similar = name
        return similar, False

    def _explain_failure(self) -> str:
        if self._protected.withheld:
            withheld = _format_names(self._protected.withheld)
            return (
                f"it does not get {withheld}, because no value of the {len(self._replies)} replies is safe with "
                f'f={self._f}: report numbers, which need {2 * self._f + 1} replies, or pass strategy_metrics="own"'
            )
        if self._protected.labels:
            return f"a client may have sent an unknown {_format_names(self._protected.labels)}"
        return f"{len(self._replies)} replies are too few to agree on names of records and metrics with f={self._f}"

    def _aggregate_metrics(
        self, is_steering: bool, function: MetricFunction, contents: Iterable[RecordDict], weighted_by: str
    ) -> Any:
        """Stand in for the strategy's metric function `function`, and return the metrics of these contents."""
        sent_by_id = {id(own): reply.message.content for own, reply in zip(self._contents, self._replies, strict=True)}
        padding = {id(message.content) for message in self.messages[len(self._replies) :]}
        contents = [content for content in contents if id(content) not in padding]
        sent = [sent_by_id[id(content)] for content in contents if id(content) in sent_by_id]
        if len(sent) < len(contents):  # the strategy has made records of its own
            metrics = function(contents, weighted_by)
        elif is_from_flower(function) or not sent:
            metrics = self._scores.compute_means(sent, self._weighted_by)
            if is_steering:
                self._plain_means = metrics
                metrics = MetricRecord(copy.deepcopy(self._scores.trimmed))
        elif is_steering:
            metrics = function(contents, weighted_by)
        else:
            metrics = call_with_fallbacks(
                lambda items: function(items, weighted_by), sent, lambda: contents, _get_layout
            )
        return self._scores.add_twins(metrics)

    def _build_content(self, values: Mapping[Any, Any]) -> RecordDict:
        """Return records with these flat values, and without a model. A missing number of examples becomes 1."""
        records: dict[str, Any] = {self._metrics_name: MetricRecord()}
        for (record_name, kind, name), value in values.items():
            if record_name is MAIN_RECORD:
                records[self._metrics_name][name] = copy.copy(value)
            elif record_name not in (self._arrays_name, self._metrics_name):  # these two names are reserved
                records.setdefault(record_name, kind())[name] = copy.copy(value)
        records[self._metrics_name].setdefault(self._weighted_by, 1)
        return RecordDict(records)


def call_evaluation(strategy: Any, server_round: int, replies: Sequence[Reply], scores: Scores) -> Any:
    """Return the result of the strategy's `aggregate_evaluate` for the replies as they came, with the twins."""

    def aggregate_metrics(function: MetricFunction, contents: Iterable[RecordDict], weighted_by: str) -> Any:
        compute = scores.compute_means if is_from_flower(function) else function
        return scores.add_twins(compute(contents, weighted_by))

    functions = patch_metric_functions(list_nested_strategies(strategy), "evaluate_metrics_aggr_fn", aggregate_metrics)
    with functions, skip_inner_reply_checks(strategy):
        metrics = call_with_fallbacks(
            partial(strategy.aggregate_evaluate, server_round),
            [reply.message for reply in replies],
            lambda: Handover(replies, scores, scores.f, is_protected=True).messages,
            _get_evaluation_layout,
        )
    return scores.add_twins(MetricRecord() if metrics == {} else metrics)


def _copy_message(message: Message, content: RecordDict) -> Message:
    duplicate = copy.copy(message)
    duplicate.content = content
    return duplicate


def _format_names(keys: Sequence[Any]) -> str:
    """Return the names in the first three keys, for a message. Clients choose them, so each is cut to 40 characters."""
    return ", ".join(repr(name[:40]) for _, _, name in keys[:3])


def _get_layout(content: RecordDict) -> frozenset[tuple[Any, Hashable]]:
    return get_value_layout(_flatten_values(content))


def _get_evaluation_layout(reply: Message) -> Hashable:
    """Return the layout of a reply's values, and of arrays such as a confusion matrix."""
    records = select_records(reply.content, ArrayRecord).items()
    arrays = frozenset((name, key, tuple(array.shape)) for name, record in records for key, array in record.items())
    return _get_layout(reply.content), arrays


def _flatten_values(content: RecordDict, metrics_name: str | None = None) -> dict[Any, Any]:
    """Return all values besides arrays, each under the key (name of its record, class of its record, its name).

    In the keys of the record `metrics_name`, MAIN_RECORD stands for that name.
    """
    values = {}
    for record_name, record in content.items():
        place = MAIN_RECORD if record_name == metrics_name else record_name
        if not isinstance(record, ArrayRecord):
            kind = MetricRecord if isinstance(record, MetricRecord) else ConfigRecord
            for name, value in record.items():
                values[place, kind, name] = value
    return values
