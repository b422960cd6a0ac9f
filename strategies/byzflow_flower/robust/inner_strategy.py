"""The strategy inside `Robust`: its kind, the form of its replies, and the calls of its steps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from logging import getLogger
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedXgbBagging, FedXgbCyclic, Strategy
from numpy.typing import NDArray

from byzflow.aggregation.participation import Repeats
from byzflow.errors import ArgumentError, FederationError, RowsError
from byzflow_flower.robust import privacy, wrapping
from byzflow_flower.robust.handover import Handover, Protection, StepFailed
from byzflow_flower.robust.replies import Reply
from byzflow_flower.robust.server_model import ServerModel
from byzflow_flower.robust.step import compute_norm

logger = getLogger("flwr")  # Flower's own
FIXED_CLIPPING = "DifferentialPrivacyServerSideFixedClipping"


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


class InnerStrategy:
    """A strategy that gets the robust model and protected values in each reply.

    `plain` says that the aggregator is the plain mean, which withstands no malicious client. Then nothing needs
    protection, and a strategy with a step of its own gets each client's own model and values, as without `Robust`.
    `clips` says that the aggregator clips each update, as Flower's wrapper would.
    """

    def __init__(self, strategy: Strategy, model: ServerModel, plain: bool, clips: bool) -> None:
        self._model, self._plain = model, plain
        self._strategy = wrapping.wrap_with_robust_average(strategy, model.finalize_model)
        self._privacy_wrappers = privacy.find_privacy_wrappers(strategy)
        averages = (wrapping.AVERAGING_CLASSES | {FIXED_CLIPPING}) if clips else wrapping.AVERAGING_CLASSES
        self._own_train = wrapping.find_custom_step(strategy, wrapping.TRAIN_STEPS, averages)
        self._own_evaluate = wrapping.find_custom_step(strategy, wrapping.EVALUATE_STEPS)
        self._own_loop = getattr(type(strategy), "start", Strategy.start) is not Strategy.start
        self._repeats = Repeats()
        self.gets_own_replies = plain and bool(self._own_train) and not self._privacy_wrappers
        self.innermost = wrapping.find_innermost(strategy)  # it samples nodes and names the weights

    @property
    def weighted_by_key(self) -> str:
        """The name of the metric with a client's number of examples."""
        return str(getattr(self.innermost, "weighted_by_key", "num-examples"))

    def list_compatibility_warnings(self) -> list[str]:
        """Return a warning for each part of the strategy that may not work as it does alone."""
        differences = []
        if self._own_train and not self.gets_own_replies:
            differences.append(
                f"{self._own_train} gets the same robust model and the median of each metric in all replies, so what "
                "it does for single clients, such as weighing or choosing them, has no effect"
            )
        if self._own_evaluate and not self._plain:
            differences.append(
                f"{self._own_evaluate} gets metrics that are clipped to the range of honest ones. A metric function "
                "gets the exact values, and its result is not protected"
            )
        if self._own_loop and not self._plain:
            differences.append(
                f"{type(self._strategy).__name__}.start is protected only where it calls self.aggregate_train and "
                "self.aggregate_evaluate: do not let it read replies itself"
            )
        if not self._own_train and (other := wrapping.find_unknown_aggregate_method(self._strategy)):
            differences.append(
                f"{other} does not work with Robust, which knows only Flower's steps: move its code to "
                "aggregate_train, or to aggregate_fit in the older API"
            )
        return differences

    def get_unchanged_result(self) -> ArrayRecord | None:
        """Return the result of a round that changes nothing.

        A strategy with its own step gets Flower's None, because it may return a difference in place of a model.
        """
        return None if self._own_train else self._model.record

    def check_missing_votes(self, replies: Sequence[Reply]) -> None:
        """Raise RowsError if missing clients cannot vote for no change, because replies may be differences.

        Clients of SCAFFOLD and FedNova send such. The model that was sent would be a large change for them.
        """
        sent = self._model.sent
        for reply in replies if self._own_train else ():
            weights = {name: reply.arrays[name] for name in sent.weights if name in reply.arrays}
            if 2 * compute_norm(weights) < compute_norm(sent.compute_update(weights)) < math.inf:
                raise RowsError(f"too few replies for {self._own_train}, whose clients seem to send differences")

    def train(
        self,
        server_round: int,
        replies: Sequence[Reply],
        update: dict[str, NDArray[Any]],
        *,
        f: int,
        examples: Sequence[float],
        padding: tuple[int, Message] | None,
        first: bool,
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Let the strategy apply an update, and return the next model and the metrics.

        `examples` are the weights of the replies in the plain mean. `padding` is the number of replies that the
        strategy needs, and a request to make them of. Raises FederationError if the strategy needs a value that honest
        clients do not agree on in the `first` round.
        """
        model = self._model.apply_update(update, all_floats=bool(self._privacy_wrappers))
        protection: Protection = "own" if self.gets_own_replies else "agreed"
        handover = Handover(replies, self.weighted_by_key, f, protection, examples if self._plain else None)
        if self.gets_own_replies:
            handover.set_models(self._model.with_client_arrays(reply, model) for reply in replies)
            handover.set_num_examples(examples)
        else:
            handover.set_models(model for _ in replies)
        if padding is not None:
            handover.pad_replies(padding[0], model, padding[1])
        try:
            # FedAdam subtracts Inf from Inf in constant arrays.
            with (
                np.errstate(invalid="ignore" if self._model.sent.constants else None),
                privacy.allow_zero_step(self._privacy_wrappers),
            ):
                arrays, metrics = handover.call_strategy(self._strategy, "train", server_round)
        except StepFailed as error:
            if first and handover.has_honest_disagreement:
                raise FederationError(str(error)) from error.__cause__
            if self._repeats.due("train"):
                logger.warning("aggregate_train: round %d changes nothing: %s", server_round, error)
            return self.get_unchanged_result(), None
        return None if arrays is None else self._model.finalize_model(arrays), metrics

    def evaluate(
        self, server_round: int, replies: Sequence[Reply], f: int, examples: Sequence[float]
    ) -> MetricRecord | None:
        """Return the metrics that the strategy reports for an evaluation."""
        protection: Protection = "clipped" if self._plain or (self._own_evaluate and f) else "agreed"
        if self._plain and self._own_evaluate:
            protection = "own"
        handover = Handover(replies, self.weighted_by_key, f, protection, examples if self._plain else None)
        if self._plain and not self._own_evaluate:
            handover.set_num_examples(examples)
        try:
            metrics: MetricRecord | None = handover.call_strategy(self._strategy, "evaluate", server_round)
        except StepFailed as error:
            if self._repeats.due("evaluate"):
                logger.warning("aggregate_evaluate: round %d has no result: %s", server_round, error)
            return None
        return metrics
