"""Robust aggregation of the clients' updates, for any Flower strategy."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import wraps
from inspect import BoundArguments, signature
from logging import INFO, WARNING, getLogger
from pathlib import Path
from typing import Any, Literal, Self, TypeVar, cast

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedXgbBagging, FedXgbCyclic, Result, Strategy
from numpy.typing import NDArray

import byzflow
from byzflow import memory
from byzflow.earlier import arguments, attribute
from byzflow.errors import ByzflowError, FederationError, NotEnoughSenders, RowsError, SpecError
from byzflow.participation import Disagreement, common_fault
from byzflow_flower import partial, reputation
from byzflow_flower.audit_trail import AuditTrail
from byzflow_flower.buffers import median_buffers
from byzflow_flower.checkpoint import ResumableRun, file_in
from byzflow_flower.inside import averages, in_its_own_loop, with_robust_average
from byzflow_flower.npy import BadArray
from byzflow_flower.one_line_errors import plain_errors
from byzflow_flower.replies import NO_REPLY, Reply, as_claimed, medians, sort_out
from byzflow_flower.round_audit import Rejection, RoundAudit
from byzflow_flower.rule import ROUNDS, Rule, clients_of_a_round, warn_of_waiting
from byzflow_flower.run_config import Scalar, options_in
from byzflow_flower.sent_model import SentModel, not_finite
from byzflow_flower.step import robust_step

log = getLogger("flwr").log  # Flower's own logger
Method = TypeVar("Method", bound=Callable[..., Any])
OWN = ("audit", "evaluate_audit", "f", "load_state", "operator", "rule", "save_state", "state")
"""Names for which apps get the attributes of `Robust`, not those of the wrapped strategy."""
SERVER = "server"
"""The argument of aggregators for the server's own update."""
SUCCESSORS = {"save": "save_state", "resume": "load_state"}
"""Old names of methods, where the wrapped strategy has none of that name."""


def _with_the_parameters_of(method: Method) -> Callable[[Callable[..., Any]], Method]:
    """Give a method the parameters and the docstring of another one, for editors and `help`."""
    return lambda own: cast(Method, wraps(method)(own))


class Robust(Strategy):
    """Wraps a Flower strategy so that malicious, broken and silent clients cannot take over the training.

        Robust(FedAdam(eta=0.01), f=3)

    Each round the clients' updates are aggregated once, by `aggregator`. An update is a reply minus the model that was
    sent, array by array. Every reply that counts is then rewritten to carry that one result, weight 1 and the median of
    each metric, and handed to the wrapped strategy. Whatever it averages, it gets the robust result: its server
    optimiser, momentum, proximal term, differential-privacy noise and metric functions go on working.

    While at most f clients of a round are malicious:

    * They never move the model further than the aggregator's own bound, whatever the other clients do. Clients that are
      silent, crash or send something unusable vote for no change where too few are left for the aggregator, so a bad
      round makes the step smaller. A warning then names the missing clients.
    * No reply ends the run. A reply is rejected for other keys, shapes or kinds of number, unreadable bytes, NaN or
      Inf, other records or metrics, or a bad number of examples. The log and `audit` name its node and the reason. Only
      where nearly all replies of the first round are rejected for one reason, an error says so.
    * How many examples a client claims to have plays no part, unless `examples_cap` is set.
    * Integer arrays and buffers stay out of every distance and of the server's optimiser and keep their dtype.
    * Reported metrics, of training and of evaluation, are medians: a minority cannot move them beyond honest
      values. Wrapped strategies that use each client's own metric (QFedAvg's fairness) see the same for all.

    Some things are not promised. The privacy that Flower reports for its differential-privacy wrappers does not hold,
    because a robust aggregator is not a mean. Put `Robust` outside of them, or a malformed reply reaches the wrapper
    first. Secure aggregation cannot be used, because it hides the updates that must be compared. FedXgb* is refused:
    trees are not vectors.

    Parameters
    ----------
    strategy : the Flower strategy to wrap.
    aggregator : such as "median", "krum" or "arc | nnm | trimmed_mean", or an operator; by default "arc | caf", or the
        mean for f = 0.
    f : malicious clients of a round to withstand; unsure, take a fifth, rounded up. "auto": a `fraction` of all
        connected nodes may be malicious, and f is the most of them that a sample holds (see `byzflow.participation`).
    fraction : that share, 0 to below 0.5, by default 0.2; implies f="auto".
    per_layer : apply the aggregator to every array by itself, so that each layer has weights of its own.
    exclude_after : a node is asked no more after so many (>= 1) of its replies were malformed; None for never. Only
        faults that a reply shows by itself count, so that no client can exclude another: see `Reputation`.
    examples_cap : use the claimed numbers of examples as weights, each cut to this many (> 0), and further until f
        clients weigh less than half. Only for aggregators that take `sample_weights`.
    buffers : "median" of the replies (for integers the lower one), or "server" to keep those of the server.
    buffer_names : shell patterns of floating arrays that are buffers; by default BatchNorm's running statistics, in a
        model that is a list of arrays too.
    trained : shell patterns of the arrays that clients send back, such as ("*lora_*",); the others stay as they are.
    audit : whether to find the weight and the distance of each client. False saves the time. Then only malformed
        replies make a client suspect, and no warning tells that clients differ too much.
    audit_file : where to append each round's audit as a line of JSON, for `byzflow audit`.
    tensorboard_dir : folder for TensorBoard's event files of the same figures.
    server_update : for aggregators such as "fltrust", which compare the clients with the server: a function that trains
        the model that was sent on data of the server, and returns it.
    checkpoint : a folder of this run, in which each round is saved. If the server app is started again, the run goes on
        after the last saved round.

    Attributes
    ----------
    operator, f : the aggregator of the latest round, and how many malicious clients it withstands.
    audit, evaluate_audit : a `RoundAudit` for each round of training and of evaluation.
    state : the memory of a stateful aggregator, by node where each client has its own; passed to its next call.

    Raises
    ------
    SpecError : settings that do not read, do not fit together, or protect nobody.
    FederationError : in the first round, before anything is sent: too few clients for the aggregator and f. After it:
        all replies but f were rejected for one reason, so the app is wrong.
    ValueError : an option is out of range, or the wrapped strategy sends clients several models.
    TypeError : the wrapped strategy is one of FedXgb*.
    ByzflowError : the audit cannot be written where it should be.
    """

    @arguments(spec="aggregator")
    def __init__(
        self,
        strategy: Strategy,
        aggregator: str | byzflow.Operator | None = None,
        *,
        f: int | Literal["auto"] | None = None,
        fraction: float | None = None,
        per_layer: bool = False,
        exclude_after: int | None = None,
        examples_cap: float | None = None,
        buffers: Literal["median", "server"] = "median",
        buffer_names: Sequence[str] | None = None,
        trained: Sequence[str] = ("*",),
        audit: bool = True,
        audit_file: str | Path | None = None,
        tensorboard_dir: str | Path | None = None,
        server_update: Callable[[ArrayRecord], ArrayRecord] | None = None,
        checkpoint: str | Path | None = None,
    ) -> None:
        plain_errors()
        if isinstance(strategy, type) or not callable(getattr(strategy, "aggregate_train", None)):
            kind = type(strategy).__name__
            if isinstance(strategy, type):
                kind = f"the class {strategy.__name__}: make one of it"
            elif type(strategy).__module__.startswith("flwr.server."):
                kind += " of Flower's older API: take byzflow_flower.legacy.Robust"
            raise TypeError(f"Robust wraps a strategy, such as FedAvg(fraction_evaluate=0.0), got {kind}")
        self.rule = Rule(aggregator, f, fraction, per_layer)
        given = self.rule.f if self.rule.f != "auto" else int(self.rule.fraction != 0)
        self.operator = self.rule.operator(given)
        self.f: int = self.operator.declared or given or 0
        if examples_cap is not None:
            if not (np.isfinite(examples_cap) and examples_cap > 0):
                raise ValueError(f"examples_cap must be a finite number > 0, got {examples_cap}")
            if "sample_weights" not in self.operator.accepts:
                raise SpecError(f"{self.operator} takes no sample weights; leave examples_cap out")
        if buffers not in ("median", "server"):
            raise ValueError(f"buffers must be 'median' or 'server', got {buffers!r}")
        if exclude_after is not None and exclude_after < 1:
            raise ValueError(f"exclude_after must be an integer >= 1, got {exclude_after}")
        if exclude_after is not None and not self.f:
            raise ValueError("exclude_after needs f, how many clients of a round may be malicious, and f is 0")
        if not audit and (audit_file is not None or tensorboard_dir is not None):
            raise ValueError("audit_file and tensorboard_dir need the audit: remove them, or remove audit=False")
        if server_update is not None and SERVER not in self.operator.vector_names:
            raise SpecError(f"{self.operator} does not use an update of the server: leave server_update out")
        if server_update is None and self.operator.needs_server_update:
            raise SpecError(f"{self.operator} needs an update of the server: pass server_update=train_on_my_data")
        self._server_update = server_update
        self._audits = audit
        self.examples_cap = examples_cap
        self.buffers = buffers
        self.buffer_names = None if buffer_names is None else _several(buffer_names)
        self.trained = _several(trained)
        self.state: Mapping[str, Any] = {}
        self._there: frozenset[int] = frozenset()  # nodes that were connected when the round began
        self._trail = AuditTrail(exclude_after, audit_file, tensorboard_dir)
        self._checkpoint = None if checkpoint is None else file_in(checkpoint)
        self._run: ResumableRun | None = None
        self._back: frozenset[str] = frozenset()  # names that more than f clients sent back
        self._ties: Mapping[str, str] = {}
        self._model = ArrayRecord()  # what was sent, of which `_sent` is the part that clients send back
        self._sent: SentModel | None = None
        self._constants: Collection[str] | None = None  # found in the first model that is sent
        self._buffers: Mapping[str, NDArray[Any]] = {}
        self._inside = with_robust_average(strategy, self._finished)
        self._rounds = ROUNDS
        self._connected = self._expected = 0  # the most nodes, and clients of a round, so far
        self._disagreement = Disagreement()
        self._asked: tuple[int, ...] = ()
        self._asked_to_evaluate: tuple[int, ...] = ()
        # What samples nodes and names the weights: the strategy inside any other wrappers.
        self._innermost = strategy
        while isinstance(inside := getattr(self._innermost, "strategy", None), Strategy):
            if isinstance(self._innermost, Robust):
                raise SpecError("this strategy is in a Robust already: one is enough")
            self._innermost = inside
        if isinstance(self._innermost, FedXgbBagging | FedXgbCyclic):
            raise TypeError(f"{type(self._innermost).__name__} sends trees, not vectors: it cannot be made robust")
        if hidden := [name for name in OWN if hasattr(strategy, name)]:
            named = " and ".join(hidden)
            log(WARNING, "Robust has its own %s: reach those of your strategy as .strategy.%s", named, hidden[0])
        self.strategy = strategy  # from here on what it has can be set through this object

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the wrapped strategy, so that an app can use its own attributes and methods."""
        if name.startswith("__") or "strategy" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        if name in SUCCESSORS and not hasattr(self.strategy, name):
            return attribute(self, name, SUCCESSORS[name])
        return getattr(self.strategy, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute. If only the wrapped strategy has it, set it there."""
        inner = self.__dict__.get("strategy")
        own = inner is None or name in self.__dict__ or hasattr(type(self), name) or not hasattr(inner, name)
        object.__setattr__(self if own else inner, name, value)

    def __repr__(self) -> str:
        """Strategy and aggregator."""
        return f"Robust({type(self.strategy).__name__}, {str(self.rule)!r})"

    @classmethod
    def from_run_config(cls, strategy: Strategy, run_config: Mapping[str, Scalar], **options: Any) -> Self:
        """Return a `Robust` with the options of an app's run-config: `aggregator`, `f`, `fraction` and the others.

        See `byzflow_flower.run_config`. `options` are more arguments; the run-config overrides them. Raises SpecError,
        with the key, for a value of the wrong type.
        """
        if not isinstance(run_config, Mapping):
            raise TypeError(f"from_run_config needs context.run_config, got {type(run_config).__name__}")
        return cls(strategy, **{**options, **options_in(run_config)})

    @property
    def audit(self) -> list[RoundAudit]:
        """A `RoundAudit` for each round of training."""
        return self._trail.training

    @property
    def evaluate_audit(self) -> list[RoundAudit]:
        """A `RoundAudit` for each round of evaluation."""
        return self._trail.evaluation

    @property
    def weighted_by_key(self) -> str:
        """The name of the metric with a client's number of examples."""
        return str(getattr(self._innermost, "weighted_by_key", "num-examples"))

    @_with_the_parameters_of(Strategy.start)
    def start(self, *args: Any, **kwargs: Any) -> Result:
        given = signature(type(self.strategy).start).bind(self, *args, **kwargs)
        given.apply_defaults()
        self._rounds = max(1, given.arguments.get("num_rounds", ROUNDS))
        sampled = clients_of_a_round(self._innermost, grid := given.arguments["grid"])
        if sampled is not None and not self.audit:
            self.rule.check(sampled, len(set(grid.get_node_ids())), self._rounds)  # before the server evaluates
        if self._checkpoint is not None:
            return self._resumable(self._checkpoint, given)
        if type(self.strategy).start is Strategy.start:
            return super().start(*args, **kwargs)
        return in_its_own_loop(self.strategy, self).start(*args, **kwargs)

    def _resumable(self, file: Path, given: BoundArguments) -> Result:
        """Run the strategy's `start` with a checkpoint after each round."""
        if self._run is not None:
            raise FederationError(f"{file} holds one run: make another Robust, with another folder, for the next one")
        self._run = ResumableRun(self, file, self._rounds, self._kept, self._restore)
        if (evaluate := given.arguments.get("evaluate_fn")) is not None:
            given.arguments["evaluate_fn"] = self._run.evaluating(evaluate)
        try:
            return in_its_own_loop(self.strategy, self._run).start(*given.args[1:], **given.kwargs)
        finally:
            self._run.close()

    def _kept(self) -> dict[str, Any]:
        """Return the state that a resumed run needs besides the model."""
        nodes = {"connected": self._connected, "expected": self._expected}
        return {"nodes": nodes, "memory": {**self.state, **self._trail.reputation.as_state()}}

    def _restore(self, kept: Mapping[str, Any]) -> None:
        self._connected, self._expected = int(kept["nodes"]["connected"]), int(kept["nodes"]["expected"])
        self._remember(kept["memory"], self._checkpoint)

    def summary(self) -> None:
        """Log the robust settings, then the wrapped strategy's own."""
        examples = "ignored" if self.examples_cap is None else f"capped at {self.examples_cap:g}"
        log(INFO, "\t├──> Robust aggregation: %s", self.rule)
        log(INFO, "\t│\t├── Numbers of examples claimed: %s", examples)
        log(INFO, "\t│\t└── Buffers: %s", "median of replies" if self.buffers == "median" else "kept as sent")
        self.strategy.summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the wrapped strategy's messages, without those to excluded nodes.

        Replies are later compared with these messages.
        """
        if self._checkpoint is not None and self._run is None:
            raise FederationError("checkpoint needs Robust as the outermost strategy: call the start of Robust itself")
        sampled = list(self.strategy.configure_train(server_round, arrays, config, grid))
        messages = self._without_excluded(sampled)
        self._asked = tuple(message.metadata.dst_node_id for message in messages)
        self._sent = None
        if sampled:
            self._model = partial.model_in(sampled)
            part = partial.trained(self._model, self.trained)
            self._sent = SentModel.of(part, self.buffer_names, self._constants, self._model.keys() - part.keys())
            if self._constants is None and (named := ", ".join(sorted(self._sent.constants)[:3])):
                log(WARNING, "configure_train: arrays with Inf, such as %s, are constant: nothing trains them", named)
            if not self.audit:
                _check_memory(self.state, self._sent)
                if warning := self._sent.too_many_integers():
                    log(WARNING, "configure_train: %s", warning)
            self._constants = self._sent.constants
            self._there = frozenset(grid.get_node_ids())
            self._set_f(len(sampled), len(self._there))
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the replies that count into one robust update, and let the wrapped strategy apply it."""
        sent = self._sent
        if sent is None:  # nobody was asked
            return self.strategy.aggregate_train(server_round, replies)
        remembers = any(type(stage).remember is not byzflow.Operator.remember for stage in self.operator.parts)
        whole = remembers or bool(self.operator.vector_names)  # these vectors have all arrays
        kept, rejected = sort_out(replies, self._asked, self.weighted_by_key, sent, whole=whole)
        try:
            extras = self._extras(kept)
            step = robust_step(self.operator, self.f, sent, kept, self._expected - len(kept), extras, self._audits)
        except (NotEnoughSenders, RowsError) as problem:
            faults = [Rejection(reply.node_id, fault) for reply in kept if (fault := sent.fault(reply.arrays))]
            rejected += faults
            self._insist(len(kept) - len(faults), rejected)
            audit = RoundAudit(server_round, str(self.operator), {}, tuple(rejected), str(problem))
            return self._model, MetricRecord(dict(self._trail.train(audit, self.f).totals()))
        self.state = memory.by_node(step.state, [reply.node_id for reply in kept], self.state, self._there)
        rejected += [Rejection(kept[place].node_id, sent.fault(kept[place].arrays)) for place in step.rejected]
        self._insist(len(kept) - len(step.rejected), rejected)
        audit = RoundAudit(
            server_round,
            str(self.operator),
            _by_node(kept, step.weights, step.rejected),
            tuple(rejected),
            distances=_by_node(kept, step.distances, step.rejected),
            votes=step.votes,
        )
        self._find_ties(sent, kept)
        audit = self._trail.train(audit, self.f)
        if warning := self._disagreement.warning(step, self.f, _length(step.value)):
            log(WARNING, "aggregate_train: %s", warning)

        kept = [reply for place, reply in enumerate(kept) if place not in step.rejected]
        self._buffers = median_buffers(sent, kept) if self.buffers == "median" else sent.kept_buffers
        update = dict(step.value)
        del step  # with `update`, which is used up, a model's memory is free before the wrapped strategy takes its own
        offered = partial.completed(sent.offered(update), sent.arrays, self._model)
        answers = self._for_strategy(kept, offered)
        for reply in kept:  # Flower's loop holds them until the next round's replies are all there
            reply.message.content = RecordDict()
        del kept
        with np.errstate(invalid="ignore" if sent.constants else None):  # FedAdam subtracts Inf from Inf there
            arrays, reported = self._inside.aggregate_train(server_round, answers)
        return (
            None if arrays is None else self._finished(arrays),
            MetricRecord({**dict(reported or {}), **audit.totals()}),
        )

    def save_state(self, file: str | Path) -> None:
        """Write the state of the aggregator and the reputation of each node to a safetensors file.

        A resumed run needs only this file and the model.
        """
        memory.save(file, {**self.state, **self._trail.reputation.as_state()})

    def load_state(self, file: str | Path) -> None:
        """Read a file that `save_state` wrote. Raises ByzflowError for another file, or another aggregator's."""
        self._remember(memory.load(file), file)

    def _remember(self, found: Mapping[str, Any], file: object) -> None:
        """Take a memory from a file."""
        state = {name: value for name, value in found.items() if name not in reputation.STATE}
        if unknown := state.keys() - self.operator.accepts:
            raise ByzflowError(f"{file} holds {', '.join(sorted(unknown))}, which {self.operator} does not remember")
        self.state = state
        self._trail.reputation = reputation.Reputation.of_state(found)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the wrapped strategy's messages, without those to excluded nodes."""
        sampled = list(self.strategy.configure_evaluate(server_round, arrays, config, grid))
        messages = self._without_excluded(sampled)
        self._asked_to_evaluate = tuple(message.metadata.dst_node_id for message in messages)
        return messages

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Return the metrics that the wrapped strategy reports: medians, unless the app has a function for them."""
        if not self._asked_to_evaluate:
            return self.strategy.aggregate_evaluate(server_round, replies)
        kept, rejected = sort_out(replies, self._asked_to_evaluate, self.weighted_by_key, None)
        if not kept and (fault := common_fault([each.reason for each in rejected], self.f)):
            log(WARNING, "aggregate_evaluate: all clients failed alike: %s", fault)
        self._trail.evaluate(RoundAudit(server_round, "median of metrics", {}, tuple(rejected), step="evaluate"))
        return self._inside.aggregate_evaluate(server_round, self._for_strategy(kept)) if kept else None

    def _extras(self, kept: Sequence[Reply]) -> dict[str, Any]:
        """Return the aggregator's state for these clients, and the numbers of examples that they claim."""
        extras = memory.extras_for(self.state, [reply.node_id for reply in kept])
        if self.examples_cap is not None:
            claims = np.array([reply.examples for reply in kept])
            extras["sample_weights"] = np.minimum(claims / self.examples_cap, 1)
        if self._server_update is not None:
            extras[SERVER] = self._own_update(self._server_update)
        return extras

    def _own_update(self, trains: Callable[[ArrayRecord], ArrayRecord]) -> dict[str, NDArray[Any]]:
        """Return the update of the server itself. Raises FederationError if its model does not fit."""
        assert self._sent is not None
        try:
            arrays = self._sent.read(partial.trained(trains(self._model.copy()), self.trained))
        except BadArray as error:
            raise FederationError(f"server_update must return the model that it got, after training: {error}") from None
        if fault := self._sent.fault(arrays):
            raise FederationError(f"server_update returned a model that cannot be used: {fault}")
        return self._sent.update(arrays)

    def _for_strategy(self, kept: Sequence[Reply], model: ArrayRecord | None = None) -> list[Message]:
        """Return the replies that count, each with this one model."""
        metrics = [reply.metrics for reply in kept]
        if averages(self.strategy):
            metrics = as_claimed(metrics, self.weighted_by_key, self.f)
        else:  # it may weigh by them, or want equal weights
            metrics = [medians(metrics, self.weighted_by_key)] * len(kept)
        return [reply.answering(own, model) for reply, own in zip(kept, metrics, strict=True)]

    def _finished(self, arrays: ArrayRecord) -> ArrayRecord:
        """Return the model that is sent out next, with the dtypes sent, new buffers and all untrained arrays."""
        assert self._sent is not None
        whole = partial.completed(self._sent.restored(arrays, self._buffers), self._sent.arrays, self._model)
        return partial.follow(whole, self._ties)

    def _find_ties(self, sent: SentModel, kept: Sequence[Reply]) -> None:
        """Find the arrays that follow another one, because clients send back only one of their two names.

        A name counts if more than f clients send it, so that no malicious ones can untie an array.
        """
        senders = {name: sum(name in reply.arrays for reply in kept) for name in sent.arrays}
        back = frozenset(name for name, count in senders.items() if count > self.f)
        if back == self._back:
            return
        self._ties, first, self._back = partial.ties(self._model, back), not self._back, back
        untouched = [name for name, count in senders.items() if not count and name not in self._ties]
        if first and untouched:
            log(WARNING, "aggregate_train: %s", _hint(untouched))
        if first and self._ties:
            name, other = next(iter(self._ties.items()))
            log(INFO, "aggregate_train: %s is the same array as %s, so it gets the same values", name, other)

    def _set_f(self, sampled: int, connected: int) -> None:
        """Set the aggregator of a round. f does not fall when nodes leave, because the malicious ones may stay."""
        first = not self.audit
        self._connected, self._expected = max(self._connected, connected, sampled), max(self._expected, sampled)
        f = self.rule.f_of_round(sampled, self._connected, self._rounds)
        self.operator = self.rule.operator(f)
        self.f = self.operator.declared or f or 0
        if first:
            self.rule.check(sampled, connected, self._rounds)
            warn_of_waiting(self._innermost, self.f, connected)

    def _insist(self, counted: int, rejected: Sequence[Rejection]) -> None:
        """Raise FederationError if all clients but f fail for one reason in the first round: then the app is wrong.

        A missing reply is no such reason. Otherwise f malicious clients could end the run when others are silent.
        """
        fault = common_fault([*(each.reason for each in rejected), *[""] * counted], self.f)
        if self.audit or fault in ("", NO_REPLY):
            return
        assert self._sent is not None
        if problem := not_finite({name: self._sent.arrays[name] for name in self._sent.weights}):
            raise FederationError(f"the initial model cannot be trained: {problem}. Give other initial_arrays")
        failed = sum(each.reason != NO_REPLY for each in rejected)
        raise FederationError(f"{failed} of {len(self._asked)} clients failed alike in the first round: {fault}")

    def _without_excluded(self, messages: Sequence[Message]) -> list[Message]:
        # After the sampling and not before it: Flower waits without limit for as many nodes as it is to sample from.
        return [each for each in messages if each.metadata.dst_node_id not in self._trail.excluded]


def _check_memory(state: Mapping[str, Any], sent: SentModel) -> None:
    """Raise FederationError if vectors that were loaded belong to another model. Each round would then be lost."""
    shapes = {name: sent.arrays[name].shape for name in sent.weights}
    for name, value in state.items():
        for entry in value.values() if isinstance(value, memory.ByNode) else [value]:
            arrays = entry.items() if isinstance(entry, Mapping) else ()
            if wrong := next((key for key, each in arrays if tuple(each.shape) != shapes.get(key)), ""):
                what = f"the {name} that load_state read is of another model, see array {wrong!r}"
                raise FederationError(f"{what}: start with the model that it was saved with, or load no state")


def _several(patterns: str | Sequence[str]) -> tuple[str, ...]:
    return (patterns,) if isinstance(patterns, str) else tuple(patterns)


def _by_node(replies: Sequence[Reply], values: Any, rejected: Collection[int]) -> dict[int, float]:
    """Return the values by node. A node that was asked twice gets the sum."""
    found: dict[int, float] = {}
    for place, reply in enumerate(replies if values is not None else ()):
        if place not in rejected:
            found[reply.node_id] = found.get(reply.node_id, 0.0) + float(values[place])
    return found


def _hint(untouched: Sequence[str]) -> str:
    more = f" and {len(untouched) - 3} more" if len(untouched) > 3 else ""
    named = ", ".join(map(repr, untouched[:3]))
    return f"no client sends back {named}{more}, so the server keeps its values; trained= names the expected arrays"


def _length(update: Mapping[str, NDArray[Any]]) -> float:
    return math.sqrt(sum(float(np.vdot(each, each)) for each in update.values()))
