"""The strategy inside `Robust`: its kind, the form of its replies, and the calls of its steps."""

from collections.abc import Hashable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from logging import getLogger
from statistics import median_low
from typing import Any, cast

import numpy as np
from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp.strategy import FedXgbBagging, FedXgbCyclic, Strategy

from byzflow.aggregation.participation import LogBackoff
from byzflow.aggregation.round.receiver import Receiver
from byzflow.common.text.name_lists import insert_names, join_names
from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_flower.arrays.buffers import compute_mean_buffers, compute_median_buffers
from byzflow_flower.arrays.sent_model import Arrays
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.replies.server_model import ServerModel, choose_array_f
from byzflow_flower.robust.replies.validation import Reply
from byzflow_flower.robust.results.handover import Handover, StepFailed, call_evaluation
from byzflow_flower.robust.results.scores import Scores, ScoreTolerance
from byzflow_flower.robust.step import RoundOptions, StepResult
from byzflow_flower.robust.wrapped import wrapping
from byzflow_flower.robust.wrapped.averages import Average, hash_model, list_flower_steps, watch_averages
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower
from byzflow_flower.robust.wrapped.privacy import ServerNoise, allow_zero_step, find_privacy_wrappers

logger = getLogger("flwr")  # Flower's own
FIXED_CLIPPING = "DifferentialPrivacyServerSideFixedClipping"
PLAIN_CLASSES = ("FedAvg", "FaultTolerantFedAvg")  # their steps return the mean as it is
NEEDS_MEAN = (
    "It gets the same robust model in each reply, so sums, masks and a choice among clients cannot be protected. If it "
    'needs only the mean, pass strategy_metrics="median" to Robust'
)
GETS_MEDIANS = (
    'Pass strategy_metrics="median" to Robust to accept medians, or "own" for the metrics of each client, with which '
    "one client can steer the step"
)


def check_strategy(strategy: Any) -> None:
    """Raise ArgumentError unless this is a strategy of Flower's Message API that trains vectors."""
    if isinstance(strategy, type) or not callable(getattr(strategy, "aggregate_train", None)):
        kind = type(strategy).__name__
        if isinstance(strategy, type):
            kind = f"the class {strategy.__name__}: pass an instance, such as {strategy.__name__}()"
        elif callable(getattr(strategy, "aggregate_fit", None)):
            kind += " of Flower's older API: use byzflow_flower.legacy.Robust"
        raise ArgumentError(f"Robust wraps a strategy, such as FedAvg(fraction_evaluate=0.0), got {kind}")
    for layer in wrapping.list_nested_strategies(strategy):
        if isinstance(layer, FedXgbBagging | FedXgbCyclic):
            raise ArgumentError(f"{type(layer).__name__} sends trees, not vectors: it cannot be made robust")


def _describe_unknown_step(method: str) -> str:
    return (
        f"{method} is none of Flower's steps, so it is protected only where they call it. If your server calls it "
        "with replies, move its code to aggregate_train, or to aggregate_fit in the older API"
    )


class InnerStrategy:
    """A strategy that gets the robust model and protected values in each reply of training.

    The plain mean withstands no malicious client. With it, nothing needs protection, and a strategy with a step of its
    own gets each client's own model and values, as without `Robust`. With `noise`, the aggregator clips each update, as
    Flower's wrapper would. `metrics` is the option `strategy_metrics` of `Robust`.
    """

    def __init__(
        self,
        strategy: Strategy,
        model: ServerModel,
        nodes: Participants,
        noise: ServerNoise | None,
        is_plain: bool,
        metrics: str | None,
    ) -> None:
        is_plain = is_plain and metrics != "median"
        self.metrics = metrics
        self._warned: set[Hashable] = set()
        self._model = model
        self._participants = nodes
        self._noise = noise
        self.is_plain_mean = is_plain
        self.strategy = strategy
        self._privacy_wrappers = find_privacy_wrappers(strategy)
        averages = (wrapping.AVERAGING_CLASSES | {FIXED_CLIPPING}) if noise else wrapping.AVERAGING_CLASSES
        # The name of a step that may do more than average, or "".
        self._own_train = wrapping.find_custom_step(strategy, wrapping.TRAIN_STEPS, averages)
        self._overridden = wrapping.find_custom_step(strategy, wrapping.TRAIN_STEPS, averages=None)
        bases = list_flower_steps(wrapping.list_nested_strategies(strategy))
        self._weighs_clients = any(base.__name__ not in averages for base, _ in bases)
        # These of Flower's steps would count changed buffers in the norm of an update.
        self._takes_norms = bool(self._privacy_wrappers) or any(base.__name__ == "QFedAvg" for base, _ in bases)
        self._earlier_models: set[int] = set()  # the hashes of those that an undeclared step was sent, or has returned
        self._own_loop = getattr(type(strategy), "start", Strategy.start) is not Strategy.start
        self.repeats = LogBackoff()
        # Whether `aggregate_train` gets each client's model, and not the robust one in all replies.
        self._gets_own_replies = is_plain and bool(self._own_train) and not self._privacy_wrappers
        self.innermost = wrapping.find_innermost(strategy)  # it samples nodes and names the weights

    @property
    def weighted_by_key(self) -> str:
        return str(getattr(self.innermost, "weighted_by_key", "num-examples"))

    @property
    def may_change_step(self) -> bool:
        """Whether the next model may differ from the one that was validated, as with FedAdam."""
        return bool(wrapping.find_custom_step(self.strategy, wrapping.TRAIN_STEPS, PLAIN_CLASSES))

    @property
    def _is_undeclared(self) -> bool:
        return bool(self._overridden) and not self.is_plain_mean and self.metrics is None

    def check_metric_function(self) -> None:
        """Raise SpecError if the app's metric function of training would get medians that it has not accepted."""
        if not self._is_undeclared:
            return
        for layer in wrapping.list_nested_strategies(self.strategy):
            for name in "train_metrics_aggr_fn", "fit_metrics_aggregation_fn":
                if callable(function := getattr(layer, name, None)) and not is_from_flower(function):
                    problem = f"{name} would get each metric's median, as {self._overridden} may read its result"
                    raise SpecError(f"{problem}. {GETS_MEDIANS}")

    def log_own_steps(self) -> None:
        """Log each part of the strategy that may not work as it does alone."""
        if text := self._describe_own_train():
            logger.warning("%s", text)
        if text := self._describe_own_loop():
            logger.info("%s", text)
        if not self.is_plain_mean and (step := wrapping.find_custom_step(self.strategy, ["aggregate_evaluate"])):
            logger.info(
                "%s gets each client's own values, which one client can falsify. Let only robust-NAME in the result "
                "of super().aggregate_evaluate steer the training",
                step,
            )
        if not self._own_train and (other := wrapping.find_unknown_aggregate_method(self.strategy)):
            logger.info("%s", _describe_unknown_step(other))

    def warn_of_own_loop(self) -> None:
        """Warn once that the strategy's `start` does not leave the rounds to Flower's loop."""
        if text := self._describe_own_loop():
            self._warn_once("own loop", text)

    def warn_of_outer_call(self, strategy: Any, name: str) -> None:
        """Warn once if an app gets a method such as `aggregate_fit_custom` from `Robust`, as if it were protected."""
        if name.startswith("aggregate") and callable(getattr(strategy, name, None)) and not self.is_plain_mean:
            self._warn_once(name, _describe_unknown_step(f"{type(strategy).__name__}.{name}"))

    def _warn_once(self, condition: Hashable, warning: str) -> None:
        if condition not in self._warned:
            self._warned.add(condition)
            logger.warning("%s", insert_names(warning, self._participants.names))

    def _describe_own_train(self) -> str:
        """Return the notice that a custom step of training gets equal replies, or "" if none is due."""
        is_affected = self._own_train if self.is_plain_mean else self._weighs_clients
        if not is_affected or self._gets_own_replies or self.metrics is not None:
            return ""
        choice = "own" if self.is_plain_mean else "median"
        return (
            f"{self._own_train} gets the same robust model and the median of each metric in all replies. That matters "
            f'if it treats clients differently, as by weighing or choosing them. Pass strategy_metrics="{choice}" to '
            "accept that"
        )

    def _describe_own_loop(self) -> str:
        """Return the notice that a custom `start` is only partly protected, or "" if none is due."""
        if not self._own_loop or self.is_plain_mean:
            return ""
        return (
            f"{type(self.strategy).__name__}.start is protected only where it calls self.aggregate_train and "
            "self.aggregate_evaluate: do not let it read replies itself"
        )

    def finish_training(
        self, result: StepResult, options: RoundOptions, receiver: Receiver, tolerance: ScoreTolerance
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Let the strategy apply a round's update, and return the next model and the metrics.

        If the round has no update, or the step raises StepFailed, the result is `_get_unchanged_model()` and None. A
        model of None tells Flower to keep its present one.

        Raises FederationError if the strategy needs a value that honest clients do not agree on in the first round,
        and SpecError for a result that may need more than the mean.
        """
        if result.audit.kept_model:  # the reason why the aggregation failed, or ""
            return self._get_unchanged_model(), None
        replies = result.replies
        f = receiver.round_f
        array_f = choose_array_f(receiver.operator, f, len(replies))
        if self._noise is None:
            self._model.match_returned_arrays([reply.arrays for reply in replies], array_f)
        sizes = self._participants.list_declared_sizes([reply.node_id for reply in replies])
        examples = sizes or self._cap_claimed_examples(replies, options.examples_cap)
        examples = examples[: len(replies)]  # declared sizes go on with those of missing nodes
        self._model.buffers = self._compute_buffers(options.buffer_rule, result, array_f, examples)
        all_floats = bool(self._privacy_wrappers)
        model = self._model.apply_update(result.update, result.restore_common, all_floats)
        if self._overridden and not self._takes_norms:
            model = self._model.add_next_buffers(model)
        is_protected = not self._gets_own_replies and (self.metrics != "own" or self.is_plain_mean)
        is_steering = is_protected and bool(self._overridden)
        scores = self._collect_scores("train", replies, tolerance, options.examples_cap, is_steering)
        handover = Handover(replies, scores, f, is_protected)
        if self._gets_own_replies:
            handover.set_models(self._model.with_client_arrays(reply.arrays, model) for reply in replies)
            handover.set_metric(self.weighted_by_key, examples)
        else:
            handover.set_models(model for _ in replies)
        if self._noise is not None:
            handover.pad_replies(self._noise.clients, model, self._participants.requests[0])
        # FedAdam subtracts Inf from Inf in a mask.
        invalid_numbers = np.errstate(invalid="ignore" if self._model.infinite else None)
        noise_source = nullcontext() if self._noise is None else self._noise.replace_generator()
        watch = watch_averages(wrapping.list_nested_strategies(self.strategy)) if self._is_undeclared else nullcontext()
        try:
            with invalid_numbers, allow_zero_step(self._privacy_wrappers), noise_source, watch as averages:
                arrays, metrics = handover.call_strategy(self._make_view(), result.audit.server_round, is_steering)
            if averages is not None and replies:
                # To keep or restore a model is no step. In round 1, it may also be a mask that no median passes.
                self._earlier_models.add(hash_model(self._model.record))
                if arrays is not None:
                    if result.audit.server_round <= 1 or hash_model(arrays) not in self._earlier_models:
                        self._check_arrays(arrays, [call for call in averages if call.is_of(model)], handover, f)
                    self._earlier_models.add(hash_model(arrays))
                if options.is_first:
                    self._check_metrics(metrics, handover)
        except StepFailed as error:
            if options.is_first and handover.has_honest_disagreement:
                raise FederationError(str(error)) from error.__cause__
            if self.repeats.should_log("train"):
                logger.warning("aggregate_train: round %d changes nothing: %s", result.audit.server_round, error)
            return self._get_unchanged_model(), None
        if arrays is None:
            return None, metrics
        return self._model.finalize_model(arrays), metrics

    def finish_evaluation(
        self, server_round: int, replies: Sequence[Reply], tolerance: ScoreTolerance, examples_cap: float | None
    ) -> MetricRecord | None:
        """Return the result of the strategy's `aggregate_evaluate`, with the trimmed estimates."""
        scores = self._collect_scores("evaluate", replies, tolerance, examples_cap)
        return cast(MetricRecord | None, call_evaluation(self._make_view(), server_round, replies, scores))

    def _check_arrays(self, arrays: ArrayRecord, averages: Sequence[Average], handover: Handover, f: int) -> None:
        """Raise SpecError unless these arrays are Flower's average of all replies."""
        if not averages:
            raise SpecError(f"{self._overridden} returns arrays without Flower's average of its replies. {NEEDS_MEAN}")
        starts = {name: self._model.sent.arrays[name] for name in self._model.differences}
        counts = [len(average.models) for average in averages if average.equals(arrays, starts)]
        if not counts:
            raise SpecError(f"{self._overridden} returns other arrays than Flower's average. {NEEDS_MEAN}")
        left_out = len(handover.messages) - max(counts)
        problem = f"{self._overridden} leaves {left_out} of its replies out of the average. {NEEDS_MEAN}"
        if 0 < left_out <= f and handover.has_labels:  # these clients may have caused it, and must not end the run
            raise StepFailed(problem)
        if left_out > 0:
            raise SpecError(problem)

    def _check_metrics(self, metrics: MetricRecord, handover: Handover) -> None:
        """Raise SpecError if the step does the work of a metric function, and warn if it seems to."""
        reported = cast(Any, self.strategy).reported if wrapping.is_older_api(self.strategy) else metrics
        name, is_certain = handover.find_reported_median(reported or {})
        problem = f"{name!r:.40} from the medians in its replies. {GETS_MEDIANS}"
        if is_certain:
            raise SpecError(f"{self._overridden} reports {problem}")
        if name:
            logger.warning("%s seems to compute %s", self._overridden, problem)

    def _collect_scores(
        self,
        step: str,
        replies: Sequence[Reply],
        tolerance: ScoreTolerance,
        examples_cap: float | None,
        is_steering: bool = False,
    ) -> Scores:
        """Return the scores of a step, also to the older API's adapter, and warn of values that are not finite."""
        sizes = {} if self._participants.sizes is None else self._participants.sizes.get_declared()
        scores = Scores(replies, self.weighted_by_key, tolerance, examples_cap, sizes)
        needs = f'aggregate_{step}: "robust-NAME" needs the values of {tolerance.min_values} clients'
        if scores.trimmed and not tolerance.is_reachable:
            self._warn_once(("no twins", step), f"{needs}, and is omitted, because fewer are sampled: sample more")
        elif scores.has_too_few:
            self._warn_once(("few values", step), f"{needs}, and is NaN in each round with fewer")
        for name, nodes in scores.non_finite.items():
            names = join_names([f"node {node}" for node in nodes], MAX_NAMES)
            self._warn_once(
                (step, name),
                f"aggregate_{step}: {name!r:.40} is not finite at {names}. Flower's means leave out such values, but "
                "a metric function of your app gets them",
            )
        if wrapping.is_older_api(self.strategy):
            cast(Any, self.strategy).begin_step(scores, is_steering)
        return scores

    def _make_view(self) -> Strategy:
        """Return the strategy for one call. Its class is made at run time, so it could not be copied or pickled."""
        return wrapping.wrap_with_robust_average(self.strategy, self._model.finalize_model)

    def _get_unchanged_model(self) -> ArrayRecord | None:
        """Return the result of a round without a step: the model that was sent, or None.

        It is None for a custom step, or if replies are differences. The caller may then expect a difference, and would
        add the sent model to itself.
        """
        if self._own_train or self._model.differences:
            return None
        return self._model.record

    def _cap_claimed_examples(self, replies: Sequence[Reply], cap: float | None) -> list[float]:
        """Return each reply's claimed number of examples, at most `cap`. Without a cap, all get the lower median."""
        claims = [cast(float, reply.metrics[self.weighted_by_key]) for reply in replies]
        if cap is None:
            return [median_low(claims)] * len(claims) if claims else []
        return [min(claim, cap) for claim in claims]

    def _compute_buffers(self, rule: str, result: StepResult, f: int, examples: Sequence[float]) -> Arrays:
        """Return the next buffers by "mean", "server" or else the median, without those left to the strategy."""
        if rule == "server":
            return self._model.sent.buffer_values
        origin = self._model.origin
        models = [reply.arrays for reply in result.replies]
        if rule != "mean":
            others = tuple(name for name in origin.buffers if name not in result.statistics)
            return {**compute_median_buffers(replace(origin, buffers=others), models, f), **result.statistics}
        buffers = compute_mean_buffers(origin, models, examples)
        if self._gets_own_replies:  # the strategy averages the floating ones itself
            return {name: values for name, values in buffers.items() if values.dtype.kind != "f"}
        return buffers
