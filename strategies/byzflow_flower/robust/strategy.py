"""Robust aggregation of the clients' updates, for any Flower strategy."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import wraps
from inspect import BoundArguments, signature
from logging import INFO, WARNING, getLogger
from pathlib import Path
from typing import Any, Literal, Self, TypeVar, cast

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

import byzflow
from byzflow.aggregation import state as memory
from byzflow.aggregation.participation import Disagreement, common_fault
from byzflow.common.deprecation import accept_old_arguments, warn_of_attribute
from byzflow.engine.result import Aggregation
from byzflow.errors import ArgumentError, ByzflowError, FederationError, NotEnoughSenders, RowsError, SpecError
from byzflow_flower.arrays.buffers import compute_mean_buffers, compute_median_buffers
from byzflow_flower.arrays.sent_model import describe_non_finite
from byzflow_flower.audit import reputation
from byzflow_flower.audit.round_audit import Rejection, RoundAudit
from byzflow_flower.audit.trail import AuditTrail
from byzflow_flower.robust import privacy
from byzflow_flower.robust.checkpoint import ResumableRun, prepare_checkpoint_file
from byzflow_flower.robust.inner_strategy import InnerStrategy, check_strategy
from byzflow_flower.robust.log_filter import install_error_log_filter
from byzflow_flower.robust.options import DEFAULT_BUFFERS, check_options, parse_patterns
from byzflow_flower.robust.replies import (
    NO_REPLY,
    Reply,
    select_complete_replies,
    select_majority_part,
    validate_replies,
)
from byzflow_flower.robust.round_settings import (
    DEFAULT_NUM_ROUNDS,
    RoundSettings,
    predict_sample_size,
    warn_if_flower_may_hang,
)
from byzflow_flower.robust.run_config import Scalar, read_options
from byzflow_flower.robust.server_model import ServerModel
from byzflow_flower.robust.sizes import NodeSizes
from byzflow_flower.robust.step import (
    SERVER,
    aggregate_updates,
    check_state_shapes,
    compute_norm,
    compute_server_update,
    sum_by_node,
)
from byzflow_flower.robust.wrapping import list_nested_strategies, wrap_with_outer_steps

log = getLogger("flwr").log  # Flower's own logger
Method = TypeVar("Method", bound=Callable[..., Any])
OWN = ("audit", "evaluate_audit", "f", "load_state", "operator", "rule", "save_state", "state")
"""Names for which apps get the attributes of `Robust`, not those of the wrapped strategy."""
SUCCESSORS = {"save": "save_state", "resume": "load_state"}
"""Old names of methods, where the wrapped strategy has none of that name."""


def _with_the_parameters_of(method: Method) -> Callable[[Callable[..., Any]], Method]:
    """Give a method the parameters and the docstring of another one, for editors and `help`."""
    return lambda own: cast(Method, wraps(method)(own))


class Robust(Strategy):
    """Wraps a Flower strategy so that malicious, broken and silent clients cannot take over the training.

        Robust(FedAdam(eta=0.01), f=3)

    Each round the clients' updates are aggregated once, by `aggregator`. An update is a reply minus the model that was
    sent. The wrapped strategy gets that one result and the median of each metric in every reply. Its server optimiser,
    momentum and proximal term go on working, and the app's metric functions get the exact values. A warning names
    a strategy that may do something for single clients. With the plain mean, it gets each client's own reply.

    While at most f clients of a round are malicious:

    * They never move the model further than the aggregator's own bound, whatever the other clients do. Clients that are
      silent, crash or send something unusable vote for no change where too few are left for the aggregator.
    * No reply ends the run. A reply is rejected for other keys, shapes or kinds of number, unreadable bytes, NaN or
      Inf, or a bad number of examples. The log and `audit` name its node and the reason. Only where nearly all replies
      of the first round are rejected for one reason, an error says so.
    * How many examples a client claims to have plays no part, unless `examples_cap` is set.
    * Integer arrays and buffers stay out of every distance and of the server's optimiser and keep their dtype.
    * Reported metrics are medians, unless the app has a function for them.

    Flower's differential privacy holds only with fixed clipping and an accountant inside `Robust`, and the aggregator
    "clipping(c=clipping_norm) | mean". Other combinations are refused or warned of. Secure aggregation cannot be used,
    because it hides the updates that must be compared.

    Parameters
    ----------
    strategy : the Flower strategy to wrap.
    aggregator : such as "median", "krum" or "arc | nnm | trimmed_mean", or an operator; by default "arc | caf", or the
        mean for f = 0.
    f : malicious clients of a round to withstand; unsure, take a fifth, rounded up. "auto": a `fraction` of all
        connected nodes may be malicious, and f is the most of them that a sample holds (see
        `byzflow.aggregation.participation`).
    fraction : that share, 0 to below 0.5, by default 0.2; implies f="auto".
    per_layer : apply the aggregator to every array by itself, so that each layer has weights of its own.
    exclude_after : a node is asked no more after so many (>= 1) of its replies were malformed; None for never. Only
        faults that a reply shows by itself count, so that no client can exclude another: see `Reputation`.
    examples_cap : use the claimed numbers of examples as weights, each cut to this many (> 0), and further until f
        clients weigh less than half. Only for aggregators that take `sample_weights`.
    sizes : the number of examples of each node id, as the server's owner knows it. Updates are weighted by them. You
        trust a node with much of the weight, and the log says how much protection is left.
    buffers : "median" of the replies (for integers the lower one), or "server" to keep those of the server. If it is
        not given, the plain mean averages floating ones, and noise at the server keeps the server's.
    buffer_names : shell patterns of floating arrays that are buffers; by default BatchNorm's running statistics, in a
        model that is a list of arrays too.
    trained : shell patterns of the arrays that clients send back, such as ("*lora_*",); the others stay as they are.
    tied : name -> other name of the same array that clients send back, or {} for none. By default, an array that no
        client sends back follows an equal one, with a warning, unless a name marks a copy.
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
    SpecError : settings that are out of range, do not fit together, protect nobody, or give a false epsilon.
    ArgumentError : an argument has the wrong type, or the wrapped strategy is one of FedXgb*.
    ModelError : the wrapped strategy sends clients several models, or one without floating weights.
    FederationError : in the first round, before anything is sent: too few clients for the aggregator and f. After it:
        all replies but f were rejected for one reason, so the app is wrong.
    ByzflowError : the audit cannot be written where it should be.
    """

    @accept_old_arguments(spec="aggregator")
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
        sizes: Mapping[int, float] | None = None,
        buffers: Literal["median", "server"] = DEFAULT_BUFFERS,
        buffer_names: Sequence[str] | None = None,
        trained: Sequence[str] = ("*",),
        tied: Mapping[str, str] | None = None,
        audit: bool = True,
        audit_file: str | Path | None = None,
        tensorboard_dir: str | Path | None = None,
        server_update: Callable[[ArrayRecord], ArrayRecord] | None = None,
        checkpoint: str | Path | None = None,
    ) -> None:
        install_error_log_filter()
        check_strategy(strategy)
        if any(isinstance(layer, Robust) for layer in list_nested_strategies(strategy)):
            raise SpecError("this strategy is in a Robust already: one is enough")
        self.rule = RoundSettings(aggregator, f, fraction, per_layer)
        first_f = self.rule.f if self.rule.f != "auto" else int(self.rule.fraction != 0)
        self.operator = self.rule.build_operator(first_f)
        self.f: int = self.operator.declared or first_f or 0
        conflicts = {
            "per_layer": per_layer,
            "examples_cap": examples_cap is not None,
            "sizes": sizes is not None,
            "buffers='median'": buffers == "median" and buffers is not DEFAULT_BUFFERS,
        }
        self._noise = self._find_server_noise(strategy, [name for name, is_set in conflicts.items() if is_set])
        writes_audit = audit_file is not None or tensorboard_dir is not None
        check_options(self.operator, self.f, examples_cap, sizes, buffers, exclude_after, server_update)
        if writes_audit and not audit:
            raise SpecError("audit_file and tensorboard_dir need the audit: remove them, or remove audit=False")
        self.examples_cap = examples_cap
        self.buffers = buffers if self._noise is None else "server"
        self.buffer_names = None if buffer_names is None else parse_patterns("buffer_names", buffer_names)
        self.trained = parse_patterns("trained", trained)
        self.state: Mapping[str, Any] = {}
        self._sizes = None if sizes is None else NodeSizes(sizes, self.operator, self.f)
        self._server_update = server_update
        self._audits = audit
        self._trail = AuditTrail(exclude_after, audit_file, tensorboard_dir)
        self._checkpoint = None if checkpoint is None else prepare_checkpoint_file(checkpoint)
        self._run: ResumableRun | None = None
        self._model = ServerModel(tied)
        self._plain = [stage.name for stage in self.operator.parts] == ["mean"]
        self._wrapped = InnerStrategy(strategy, self._model, self._plain, self._noise is not None)
        self._disagreement = Disagreement()
        self._rounds = DEFAULT_NUM_ROUNDS
        self._connected = self._expected = 0  # the most nodes, and clients of a round, so far
        self._online: frozenset[int] = frozenset()  # nodes that were connected when the round began
        self._sampled: list[Message] = []  # the requests of the round, also those to excluded nodes
        self._asked: tuple[int, ...] = ()
        self._asked_to_evaluate: tuple[int, ...] = ()
        for difference in self._wrapped.list_compatibility_warnings():
            log(WARNING, "%s", difference)
        if hidden := [name for name in OWN if hasattr(strategy, name)]:
            named = " and ".join(hidden)
            log(WARNING, "Robust has its own %s: reach those of your strategy as .strategy.%s", named, hidden[0])
        self.strategy = strategy  # from here on what it has can be set through this object

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the wrapped strategy, so that an app can use its own attributes and methods."""
        if name.startswith("__") or "strategy" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        if name in SUCCESSORS and not hasattr(self.strategy, name):
            return getattr(warn_of_attribute(self, name, SUCCESSORS[name]), SUCCESSORS[name])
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

        See `byzflow_flower.robust.run_config`. `options` are more arguments; the run-config overrides them.
        Raises SpecError, with the key, for a value of the wrong type.
        """
        if not isinstance(run_config, Mapping):
            raise ArgumentError(f"from_run_config needs context.run_config, got {type(run_config).__name__}")
        return cls(strategy, **{**options, **read_options(run_config)})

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
        return self._wrapped.weighted_by_key

    @_with_the_parameters_of(Strategy.start)
    def start(self, *args: Any, **kwargs: Any) -> Result:
        call = signature(type(self.strategy).start).bind(self, *args, **kwargs)
        call.apply_defaults()
        self._rounds = max(1, call.arguments.get("num_rounds", DEFAULT_NUM_ROUNDS))
        sampled = predict_sample_size(self._wrapped.innermost, grid := call.arguments["grid"])
        if sampled is not None and not self.audit:
            self.rule.check_enough_clients(
                sampled, len(set(grid.get_node_ids())), self._rounds
            )  # before the server evaluates
        if self._checkpoint is not None:
            return self._resumable(self._checkpoint, call)
        if type(self.strategy).start is Strategy.start:
            return super().start(*args, **kwargs)
        return wrap_with_outer_steps(self.strategy, self).start(*args, **kwargs)

    def _resumable(self, file: Path, call: BoundArguments) -> Result:
        """Run the strategy's `start` with a checkpoint after each round."""
        if self._run is not None:
            raise FederationError(f"{file} holds one run: make another Robust, with another folder, for the next one")
        self._run = ResumableRun(self, file, self._rounds, self._kept, self._restore, self._noise)
        if (evaluate := call.arguments.get("evaluate_fn")) is not None:
            call.arguments["evaluate_fn"] = self._run.skip_finished_evaluations(evaluate)
        try:
            return wrap_with_outer_steps(self.strategy, self._run).start(*call.args[1:], **call.kwargs)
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
        buffers = "kept as sent" if self.buffers == "server" else "mean" if self._averages_buffers else "median"
        log(INFO, "\t├──> Robust aggregation: %s", self.rule)
        log(INFO, "\t│\t├── Numbers of examples claimed: %s", examples)
        log(INFO, "\t│\t└── Buffers: %s", buffers if self.buffers == "server" else f"{buffers} of replies")
        self.strategy.summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the wrapped strategy's messages, without those to excluded nodes.

        Replies are later compared with these messages.
        """
        if self._checkpoint is not None and self._run is None:
            raise FederationError("checkpoint needs Robust as the outermost strategy: call the start of Robust itself")
        if self._noise is not None:
            self._noise.check_aggregator(self.operator)  # an app may change the clipping norm between rounds
        if not self.audit:
            privacy.warn_of_outer_wrapper(self.strategy)
        names = frozenset(arrays)
        self._sampled = list(self.strategy.configure_train(server_round, arrays, config, grid))
        messages = self._without_excluded(self._sampled)
        self._asked = tuple(message.metadata.dst_node_id for message in messages)
        if self._sampled:
            self._model.record_sent_model(self._sampled, names, self.trained, self.buffer_names)
            if not self.audit:
                check_state_shapes(self.state, self._model.sent)
            if self._noise is not None:  # not from replies: the model would tell which names a client has sent
                self._model.ties.guess_from_equal_arrays(self._model.record, self._model.sent.arrays)
            self._online = frozenset(grid.get_node_ids())
            self._set_f(len(self._sampled), len(self._online))
            if self._sizes is not None:
                self._sizes.check_nodes(self._online, len(self._sampled), self.f)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the replies that count into one robust update, and let the wrapped strategy apply it."""
        if not self._sampled:  # no reply counts, and a wrapper for privacy must still close its round
            return self.strategy.aggregate_train(server_round, [])
        first = not self.audit
        kept, update, audit = self._aggregate(server_round, replies)
        if audit.kept_model:
            return self._wrapped.get_unchanged_result(), MetricRecord(dict(audit.totals()))
        if self._noise is None:
            self._model.match_returned_arrays(kept, self.f)
        examples = (self._declared_sizes(kept) or self._claimed_sizes(kept))[: len(kept)]
        self._model.buffers = self._next_buffers(kept, examples)
        padding = None if self._noise is None else (self._noise.clients, self._sampled[0])
        arrays, metrics = self._wrapped.train(
            server_round, kept, update, f=self.f, examples=examples, padding=padding, first=first
        )
        return arrays, MetricRecord({**dict(metrics or {}), **audit.totals()})

    def save_state(self, file: str | Path) -> None:
        """Write the state of the aggregator and the reputation of each node to a safetensors file.

        A resumed run needs only this file and the model.
        """
        memory.save(file, {**self.state, **self._trail.reputation.as_state()})

    def load_state(self, file: str | Path) -> None:
        """Read a file that `save_state` wrote. Raises ByzflowError for another file, or another aggregator's."""
        self._remember(memory.load(file), file)

    def _remember(self, saved: Mapping[str, Any], file: object) -> None:
        """Take a memory from a file."""
        state = {name: value for name, value in saved.items() if name not in reputation.STATE_KEYS}
        if unknown := state.keys() - self.operator.accepts:
            raise ByzflowError(f"{file} holds {', '.join(sorted(unknown))}, which {self.operator} does not remember")
        self.state = state
        self._trail.reputation = reputation.Reputation.of_state(saved)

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
            return self.strategy.aggregate_evaluate(server_round, [])
        kept, rejected = validate_replies(replies, self._asked_to_evaluate, self.weighted_by_key, None)
        if not kept and (fault := common_fault([rejection.reason for rejection in rejected], self.f)):
            log(WARNING, "aggregate_evaluate: all clients failed alike: %s", fault)
        operator = "mean of metrics" if self._plain else "median of metrics"
        self._trail.record_evaluation(RoundAudit(server_round, operator, {}, tuple(rejected), step="evaluate"))
        f = min(self.f, (len(self._asked_to_evaluate) - 1) // 2)  # the most that so many clients withstand
        return self._wrapped.evaluate(server_round, kept, f, self._claimed_sizes(kept)) if kept else None

    def _find_server_noise(self, strategy: Strategy, conflicts: Sequence[str]) -> privacy.ServerNoise | None:
        return privacy.find_server_noise(strategy, self.operator, conflicts)

    def _aggregate(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[list[Reply], dict[str, Any], RoundAudit]:
        """Return the replies that count, their robust update, and the round's audit, which is recorded."""
        sent = self._model.sent
        kept, rejected = self._select(replies)
        try:
            step = self._step(kept)
        except (NotEnoughSenders, RowsError) as problem:
            faults = [
                Rejection(reply.node_id, fault)
                for reply in kept
                if (fault := sent.describe_non_finite_update(reply.arrays))
            ]
            self._raise_if_all_failed(len(kept) - len(faults), rejected + faults)
            reason = str(problem) if self._noise is None else ""  # a model without noise would tell that all failed
            audit = RoundAudit(server_round, str(self.operator), {}, (*rejected, *faults), reason)
            return [], {}, self._trail.record_training(audit, self.f)
        self.state = memory.by_node(step.state, [reply.node_id for reply in kept], self.state, self._online)
        rejected += [
            Rejection(kept[place].node_id, sent.describe_non_finite_update(kept[place].arrays))
            for place in step.rejected
        ]
        self._raise_if_all_failed(len(kept) - len(step.rejected), rejected)
        weights, distances = (sum_by_node(kept, values, step.rejected) for values in (step.weights, step.distances))
        audit = RoundAudit(
            server_round, str(self.operator), weights, tuple(rejected), distances=distances, votes=step.votes
        )
        audit = self._trail.record_training(audit, self.f)
        if warning := self._disagreement.warning(step, self.f, compute_norm(step.value)):
            log(WARNING, "aggregate_train: %s", warning)
        return [reply for place, reply in enumerate(kept) if place not in step.rejected], dict(step.value), audit

    def _select(self, replies: Iterable[Message]) -> tuple[list[Reply], list[Rejection]]:
        """Return the replies that the aggregator gets, and the rejected nodes."""
        sent = self._model.sent
        kept, rejected = validate_replies(replies, self._asked, self.weighted_by_key, sent)
        if self._noise is not None:  # each part would be clipped by itself
            kept, others = select_complete_replies(
                kept, [name for name in sent.weights if name not in self._model.ties.leaders]
            )
            return kept, rejected + others
        usual, others = select_majority_part(kept)
        remembers = any(type(stage).remember is not byzflow.Operator.remember for stage in self.operator.parts)
        # A remembered vector has one set of arrays. Directions of small parts say little, so f clients make none.
        if remembers or (self.operator.vector_names and len(others) <= self.f):
            return usual, rejected + others
        return kept, rejected

    def _step(self, kept: Sequence[Reply]) -> Aggregation:
        """Return the robust update, with the aggregator's state for these clients and with their weights."""
        extras = memory.extras_for(self.state, [reply.node_id for reply in kept])
        if self.examples_cap is not None:
            extras["sample_weights"] = np.minimum(np.array([reply.examples for reply in kept]) / self.examples_cap, 1)
        if self._server_update is not None:
            extras[SERVER] = compute_server_update(self._server_update, self._model.record, self._model.sent)
        missing, sizes = self._expected - len(kept), self._declared_sizes(kept)
        step = aggregate_updates(self.operator, self.f, self._model.sent, kept, missing, extras, self._audits, sizes)
        if step.votes:
            self._wrapped.check_missing_votes(kept)
        return step if self._noise is None else self._noise.divide_by_sampled(step, len(kept))

    def _declared_sizes(self, kept: Sequence[Reply]) -> list[float] | None:
        """Return the size of each reply, and then of each missing client; None if no sizes are declared."""
        if self._sizes is None:
            return None
        sampled = [message.metadata.dst_node_id for message in self._sampled]
        return self._sizes.list_for_round([reply.node_id for reply in kept], sampled, self._online, self._expected)

    def _claimed_sizes(self, kept: Sequence[Reply]) -> list[float]:
        """Return the numbers of examples up to `examples_cap`. Without it, all get the same one."""
        claims = [cast(float, reply.metrics[self.weighted_by_key]) for reply in kept]
        if self.examples_cap is None:
            return sorted(claims)[(len(claims) - 1) // 2 :][:1] * len(claims)
        return [min(claim, self.examples_cap) for claim in claims]

    @property
    def _averages_buffers(self) -> bool:
        return self._plain and self.buffers is DEFAULT_BUFFERS

    def _next_buffers(self, kept: Sequence[Reply], examples: Sequence[float]) -> Mapping[str, Any]:
        """Return the buffers of the next model, without those that are left to the wrapped strategy."""
        sent = self._model.sent
        if not self._averages_buffers:
            return compute_median_buffers(sent, kept, self.f) if self.buffers == "median" else sent.buffer_values
        buffers = compute_mean_buffers(sent, kept, examples)
        own = self._wrapped.gets_own_replies
        return {name: values for name, values in buffers.items() if not (own and values.dtype.kind == "f")}

    def _set_f(self, sampled: int, connected: int) -> None:
        """Set the aggregator of a round. f does not fall when nodes leave, because the malicious ones may stay."""
        first = not self.audit
        self._connected, self._expected = max(self._connected, connected, sampled), max(self._expected, sampled)
        f = self.rule.choose_f(sampled, self._connected, self._rounds)
        self.operator = self.rule.build_operator(f)
        self.f = self.operator.declared or f or 0
        if first:
            self.rule.check_enough_clients(sampled, connected, self._rounds)
            warn_if_flower_may_hang(self._wrapped.innermost, self.f, connected)

    def _raise_if_all_failed(self, counted: int, rejected: Sequence[Rejection]) -> None:
        """Raise FederationError if all clients but f fail for one reason in the first round: then the app is wrong.

        A missing reply is no such reason. Otherwise f malicious clients could end the run when others are silent.
        """
        fault = common_fault([*(rejection.reason for rejection in rejected), *[""] * counted], self.f)
        if self.audit or fault in ("", NO_REPLY):
            return
        sent = self._model.sent
        if problem := describe_non_finite({name: sent.arrays[name] for name in sent.weights}):
            raise FederationError(f"the initial model cannot be trained: {problem}. Give other initial_arrays")
        failed = sum(rejection.reason != NO_REPLY for rejection in rejected)
        raise FederationError(f"{failed} of {len(self._asked)} clients failed alike in the first round: {fault}")

    def _without_excluded(self, messages: Sequence[Message]) -> list[Message]:
        # After the sampling and not before it: Flower waits without limit for as many nodes as it is to sample from.
        return [message for message in messages if message.metadata.dst_node_id not in self._trail.excluded]
