"""The replies that the wrapped strategy gets in a round, and the call of its step with them."""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from statistics import mode
from typing import Any, Literal

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.exception import AggregationError

from byzflow.errors import FederationError, format_error
from byzflow_flower.arrays.npy import BadArray, encode_array, read_numeric
from byzflow_flower.arrays.records import select_records
from byzflow_flower.robust.claim_guard import ClaimGuard
from byzflow_flower.robust.claims import MAX_OWN_FACTOR, Claims, ProtectedClaims, get_value_layout, protect_claims
from byzflow_flower.robust.metric_functions import (
    MetricFunction,
    call_with_fallbacks,
    is_from_flower,
    patch_metric_functions,
)
from byzflow_flower.robust.replies import Reply
from byzflow_flower.robust.scores import Scores
from byzflow_flower.robust.watched_reply import ReplyWatch
from byzflow_flower.robust.wrapping import list_nested_strategies

Step = Literal["train", "evaluate"]
Protection = Literal["agreed", "clipped", "plausible", "own"]
# Each client chooses the name of the record with its number of examples.
MAIN_RECORD = None
MAX_CLAIMED_ARRAY_SIZE = 1 << 16  # numbers; a larger array in a reply of an evaluation is withheld


class StepFailed(FederationError):
    """Raised when the wrapped strategy needs a value that is withheld, or cannot use a client's label."""


@dataclass(frozen=True)
class _Client:
    """A client's reply, and the content that the strategy gets in its place."""

    reply: Reply
    content: RecordDict


class Handover:
    """The replies for one step of the wrapped strategy.

    Parameters
    ----------
    replies : the accepted ones.
    scores : takes the place of Flower's own metric function.
    f : malicious clients to withstand.
    protection : "agreed" gives all clients the same values, and "clipped" lets each keep numbers within the range of
        honest ones: see `protect_claims`. "plausible" clips only numbers far outside of it. "own" protects nothing.
    guard : chooses the values for the app's metric functions.
    """

    def __init__(
        self, replies: Sequence[Reply], scores: Scores, f: int, protection: Protection, guard: ClaimGuard
    ) -> None:
        self._scores = scores
        self._weighted_by = scores.weighted_by
        self._f = f
        self._guard = guard
        self._warnings: dict[Hashable, str] = {}  # of changed values; they matter only to a step that reads them
        self._examples_key = (MAIN_RECORD, MetricRecord, self._weighted_by)
        self._arrays_name, self._metrics_name = _find_usual_record_names(replies)
        self._protected = self._protect_values(replies, protection)
        self._clients: list[_Client] = []
        self._messages: list[Message] = []
        self._has_true_sizes = True  # whether each reply has the arrays that its client sent
        self.was_read = False
        """Whether the strategy's step has read a value of a reply, and not only passed it on to Flower's average."""
        for reply, protected in zip(replies, self._protected.values, strict=True):
            if protection == "own":
                content = RecordDict({**reply.message.content, reply.metrics_name: MetricRecord(dict(reply.metrics))})
            else:
                content = self._build_content(protected)
            self._clients.append(_Client(reply, content))
            self._messages.append(_copy_message(reply.message, content))

    def _protect_values(self, replies: Sequence[Reply], protection: Protection) -> ProtectedClaims:
        """Return the values of each reply under this protection. "clipped" and "plausible" include its arrays."""
        claims: list[Claims] = [_flatten_values(reply.message.content, reply.metrics_name) for reply in replies]
        if protection == "agreed":
            return protect_claims(claims, self._f)
        if protection == "own":  # nothing is withheld, and only `pad_replies` uses the agreed values
            return ProtectedClaims(protect_claims(claims, self._f).values, withheld=[], labels=[])
        arrays = [_flatten_arrays(reply.message.content) for reply in replies]
        claims = [{**values, **own_arrays} for values, own_arrays in zip(claims, arrays, strict=True)]
        if protection == "clipped":
            return protect_claims(claims, self._f, clip=True)
        return self._keep_plausible_values(replies, claims)

    def _keep_plausible_values(self, replies: Sequence[Reply], claims: Sequence[Claims]) -> ProtectedClaims:
        """Cap the numbers of examples, clip only the numbers that are far too large, and note a warning for each."""
        nodes = [reply.node_id for reply in replies]
        claims = self._guard.cap_claims(nodes, claims, self._examples_key, self._warnings.__setitem__)
        protected = protect_claims(claims, self._f, clip=True, keep_plausible=True)
        self._restore_declared_claims(protected, nodes, claims)
        for client, key in protected.replaced:
            node = nodes[client]
            self._warnings[node, key, "clipped"] = (
                f"aggregate_evaluate gets {key[-1]!r:.40} of node {node} clipped, because it is not between 0 and "
                f'{MAX_OWN_FACTOR} times the usual values. If you trust the clients, pass strategy_metrics="own"'
            )
        return protected

    def _restore_declared_claims(self, protected: ProtectedClaims, nodes: list[int], claims: Sequence[Claims]) -> None:
        """Undo the clipping for each node that claims no more examples than the server's owner has declared for it.

        It gets that claim back, and each value that is plausible for so many examples. `protected` changes in place.
        """
        growths: dict[int, float] = {}  # by client: its claimed examples, divided by the clipped ones
        for client, key in protected.replaced:
            declared = self._guard.sizes.get(nodes[client], 0)
            if key == self._examples_key and claims[client][key] <= declared:
                growths[client] = claims[client][key] / protected.values[client][key]
        for client, key in list(protected.replaced):
            if client not in growths:
                continue
            own = np.array(claims[client][key], object)
            clipped = np.array(protected.values[client][key], np.float64)
            if np.all((own >= 0) & (own <= MAX_OWN_FACTOR * growths[client] * clipped)):
                protected.values[client][key] = claims[client][key]
                protected.replaced.remove((client, key))

    def set_models(self, models: Iterable[ArrayRecord]) -> None:
        """Put one model into each reply that the strategy gets, in the order of the replies."""
        for client, model in zip(self._clients, models, strict=True):
            own_name = client.reply.arrays_name
            name = own_name if own_name in select_records(client.content, ArrayRecord) else None
            client.content[name or self._arrays_name] = model.copy()  # strategies empty the records that they get
            sent = client.reply.message.content[own_name]
            self._has_true_sizes &= sent.keys() == model.keys()

    def set_metric(self, name: str, values: Sequence[float]) -> None:
        """Overwrite one metric, such as the number of examples, in each reply that the strategy gets."""
        for client, value in zip(self._clients, values, strict=True):
            record = next(record for record in client.content.metric_records.values() if self._weighted_by in record)
            record[name] = value

    def pad_replies(self, count: int, model: ArrayRecord, request: Message) -> None:
        """Add replies with this model until there are `count`.

        Each is a copy of `request`, with the first client's protected values. Metric functions do not get them.
        """
        while len(self._messages) < count:
            content = self._build_content(self._protected.values[0] if self._clients else {})
            content[self._arrays_name] = model.copy()
            self._messages.append(_copy_message(request, content))

    def call_strategy(self, strategy: Any, step: Step, server_round: int, is_own_step: bool) -> Any:
        """Return the result of the strategy's `aggregate_train` or `aggregate_evaluate`.

        Raises StepFailed for an error that a withheld value, a client's label or too few replies may have caused. Other
        errors pass unchanged. Afterwards, the arrays of the clients' replies are released. Only the app's own step is
        watched, to set `was_read`.
        """
        layers = list_nested_strategies(strategy)
        name = f"{step}_metrics_aggr_fn"
        functions = [vars(layer).get(name) for layer in layers]
        if all(is_from_flower(function) for function in functions if callable(function)):
            for client in self._clients:  # Flower's loop holds them until the next round's replies are all there
                client.reply.release_arrays()
        watch = ReplyWatch(self._messages if is_own_step else (), self._has_true_sizes)
        try:
            watch.start()
            with patch_metric_functions(layers, name, lambda function: partial(self._aggregate_metrics, function)):
                return getattr(strategy, f"aggregate_{step}")(server_round, list(self._messages))
        except (LookupError, TypeError, AggregationError) as error:
            has_too_few_replies = self._f and len(self._clients) <= 2 * self._f
            may_lack_name = has_too_few_replies and not isinstance(error, TypeError)  # of a record or a metric
            if not (self._protected.withheld or self._protected.labels or may_lack_name):
                raise
            raise StepFailed(f"the strategy raised {format_error(error):.200}; {self._explain_failure()}") from error
        finally:
            watch.stop()
            self.was_read = watch.was_read
            for client in self._clients:
                client.reply.release_arrays()
            if self.was_read:
                for condition, warning in self._warnings.items():
                    self._guard.warn_once(condition, warning)

    @property
    def has_honest_disagreement(self) -> bool:
        """Whether a value is withheld although there are so many replies that malicious clients are not the cause."""
        return bool(self._protected.withheld) and len(self._clients) > 3 * self._f

    def _explain_failure(self) -> str:
        if self._protected.withheld:
            withheld = _format_names(self._protected.withheld)
            return (
                f"it does not get {withheld}, because no value of the {len(self._clients)} replies is safe with "
                f"f={self._f}: report numbers, which need {2 * self._f + 1} replies, or read it in a metric function"
            )
        if self._protected.labels:
            return f"a client may have sent an unknown {_format_names(self._protected.labels)}"
        return f"{len(self._clients)} replies are too few to agree on names of records and metrics with f={self._f}"

    def _aggregate_metrics(
        self, function: MetricFunction, contents: Iterable[RecordDict], weighted_by: str
    ) -> MetricRecord:
        """Stand in for the strategy's metric function `function`, and return the metrics of these contents.

        Flower's own function is not called: `scores` replace it. An app's function gets the clients'
        values as the guard chooses them. If it fails on all fallbacks, the result is empty.
        """
        by_content = {id(client.content): client for client in self._clients}
        padding = {id(message.content) for message in self._messages[len(self._clients) :]}
        contents = [content for content in contents if id(content) not in padding]
        if not all(id(content) in by_content for content in contents):  # the strategy has made records of its own
            return MetricRecord(function(contents, weighted_by))
        replies = [by_content[id(content)].reply for content in contents]
        if is_from_flower(function) or not replies:
            return MetricRecord(self._scores.summarize(replies))
        sent = [_flatten_values(reply.message.content, reply.metrics_name) for reply in replies]
        chosen = self._guard.select_for_function([reply.node_id for reply in replies], sent, self._examples_key)
        claimed = []
        for reply, own, values in zip(replies, sent, chosen, strict=True):
            if values is own:  # the guard has changed nothing
                claimed.append(reply.message.content)
            else:
                claimed.append(_replace_values(reply, values))
        result = call_with_fallbacks(lambda items: function(items, weighted_by), claimed, contents, _get_layout)
        return MetricRecord() if result is None else result

    def _build_content(self, values: Mapping[Any, Any]) -> RecordDict:
        """Return records with these flat values, and without a model. A missing number of examples becomes 1."""
        records: dict[str, Any] = {self._metrics_name: MetricRecord()}
        for (record_name, kind, name), value in values.items():
            if record_name is MAIN_RECORD:
                records[self._metrics_name][name] = copy.copy(value)
            elif record_name in (self._arrays_name, self._metrics_name):
                continue  # these names are reserved for the model and the main record
            elif isinstance(kind, tuple):  # an array from `_flatten_arrays`
                dtype, shape = kind
                array = np.array(value, dtype).reshape(shape)
                records.setdefault(record_name, ArrayRecord())[name] = encode_array(array)
            else:
                records.setdefault(record_name, kind())[name] = copy.copy(value)
        records[self._metrics_name].setdefault(self._weighted_by, 1)
        return RecordDict(records)


def _copy_message(message: Message, content: RecordDict) -> Message:
    duplicate = copy.copy(message)
    duplicate.content = content
    return duplicate


def _find_usual_record_names(replies: Sequence[Reply]) -> tuple[str, str]:
    """Return the names that most replies give their record of arrays and that of metrics."""
    if not replies:
        return "arrays", "metrics"
    return mode((reply.arrays_name, reply.metrics_name) for reply in replies)


def _format_names(keys: Sequence[Any]) -> str:
    """Return the names in the first three keys, for a message. Clients choose them, so each is cut to 40 characters."""
    return ", ".join(repr(name[:40]) for _, _, name in keys[:3])


def _get_layout(content: RecordDict) -> frozenset[tuple[Any, Hashable]]:
    return get_value_layout(_flatten_values(content))


def _flatten_values(content: RecordDict, metrics_name: str | None = None) -> dict[Any, Any]:
    """Return all values besides arrays, each under the key (name of its record, class of its record, its name).

    In the keys of the record `metrics_name`, MAIN_RECORD stands for that name.
    """
    values = {}
    for record_name, record in content.items():
        place = MAIN_RECORD if record_name == metrics_name else record_name
        for kind in (MetricRecord, ConfigRecord):
            if isinstance(record, kind):
                for name, value in record.items():
                    values[place, kind, name] = value
    return values


def _replace_values(reply: Reply, values: Claims) -> RecordDict:
    """Return the reply's records with its arrays, and with these values in the form of `_flatten_values`."""
    records: dict[str, Any] = {}
    for record_name, sent in reply.message.content.items():
        if isinstance(sent, ArrayRecord):
            records[record_name] = sent
        else:
            records[record_name] = type(sent)()
    for (record_name, kind, name), value in values.items():
        if record_name is MAIN_RECORD:
            record_name = reply.metrics_name
        record = records.setdefault(record_name, kind())
        if isinstance(record, kind):
            record[name] = value
    return RecordDict(records)


def _flatten_arrays(content: RecordDict) -> dict[Any, Any]:
    """Return the arrays of an evaluation, such as a confusion matrix, as flat lists.

    The keys are (name of the record, (dtype, shape), name of the array). An array that is too large has the value None,
    and an unreadable one is omitted.
    """
    values = {}
    for record_name, record in select_records(content, ArrayRecord).items():
        for name, array in record.items():
            with suppress(BadArray):
                numbers = read_numeric(array)
                flat = numbers.ravel().tolist() if numbers.size <= MAX_CLAIMED_ARRAY_SIZE else None
                values[record_name, (numbers.dtype, numbers.shape), name] = flat
    return values
