"""The wrapped strategy with a robust average. Everything else stays unchanged.

Flower's strategies average in one class, FedAvg, and add their own steps around it, such as a server optimizer. So the
robust result takes the place of the average there. A user's subclass sees the same as without byzflow: one new model,
with the dtypes and buffers that are sent out next.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from byzflow_flower.arrays.records import select_records
from byzflow_flower.internals import CHECK_REPLIES_STEP, UncheckedFedAvg
from byzflow_flower.robust.wrapped.averages import AVERAGING_STEPS, record_average
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower
from byzflow_flower.robust.wrapped.start_call import StartCall

TRAIN_STEPS = (*AVERAGING_STEPS, CHECK_REPLIES_STEP)
AVERAGING_CLASSES = frozenset({
    "FedAvg", "FedAvgM", "FedProx", "FedOpt", "FedAdam", "FedYogi", "FedAdagrad", "FaultTolerantFedAvg",
    "DifferentialPrivacyClientSideFixedClipping",
})  # fmt: skip
"""Flower's classes, of both APIs, whose step needs only the average of the clients' models."""


def is_strategy(value: object) -> bool:
    """Return whether a value is a strategy of either of Flower's APIs."""
    return any(kind.__name__ == "Strategy" and is_from_flower(kind) for kind in type(value).__mro__)


def list_nested_strategies(strategy: Any) -> list[Any]:
    """Return a strategy and all strategies in its attributes, at any depth. The chain of `.strategy` comes first."""
    layers: list[Any] = []
    pending = [strategy]
    while pending:
        layer = pending.pop()
        if not any(vars(layer) is vars(other) for other in layers):
            layers.append(layer)
            attributes = sorted(vars(layer).items(), key=lambda item: item[0] == "strategy")
            pending += [value for _, value in attributes if is_strategy(value)]
    return layers


def find_innermost(strategy: Strategy) -> Strategy:
    while isinstance(inner := getattr(strategy, "strategy", None), Strategy):
        strategy = inner
    return strategy


def find_custom_step(strategy: Any, steps: Iterable[str], averages: Collection[str] | None = AVERAGING_CLASSES) -> str:
    """Return the name of a method among `steps` that may do something for each client, or "".

    Only those of the Flower classes in `averages` do not. With None, the result is a method that the app overrides.
    """
    for layer in list_nested_strategies(strategy):
        for step in steps:
            method = vars(layer).get(step) or getattr(type(layer), step, None)
            owner = getattr(method, "__qualname__", "").partition(".")[0]
            if method is None or str(getattr(method, "__module__", "")).startswith("byzflow_flower."):
                continue
            may_weigh_clients = step in TRAIN_STEPS and averages is not None and owner not in averages
            if may_weigh_clients or not is_from_flower(method):
                return f"{type(layer).__name__}.{step}"
    return ""


def is_older_api(strategy: Any) -> bool:
    """Return whether this is the adapter around a strategy of Flower's older API."""
    return type(strategy).__module__ == "byzflow_flower.legacy"


def find_unknown_aggregate_method(strategy: Any) -> str:
    """Return the name of a method such as `aggregate_fit_custom`, which only a server of the app can call, or ""."""
    for layer in list_nested_strategies(strategy):
        for name in dir(type(layer)):
            if name.startswith("aggregate") and name not in (*TRAIN_STEPS, "aggregate_evaluate"):
                return f"{type(layer).__name__}.{name}"
    return ""


def wrap_with_robust_average(strategy: Strategy, finish_model: Callable[[ArrayRecord], ArrayRecord]) -> Strategy:
    """Return the same strategy, with its state, for replies that all carry one model.

    A strategy that is no FedAvg is returned unchanged. `finish_model` turns the result of Flower's own class into the
    model that is sent out next, with arrays of its own.
    """
    if not isinstance(strategy, FedAvg):
        return strategy
    view: Any = _view_as(_make_robust_class(type(strategy)), strategy)
    view._finish_model = finish_model
    return view  # type: ignore[no-any-return]


@contextmanager
def skip_inner_reply_checks(strategy: Strategy) -> Iterator[None]:
    """Let a FedAvg inside a wrapper take replies that differ in their metrics, as the outermost one does."""
    inner = [layer for layer in list_nested_strategies(strategy)[1:] if isinstance(layer, FedAvg)]
    checking = [layer for layer in inner if not find_custom_step(layer, [CHECK_REPLIES_STEP], averages=None)]
    with ExitStack() as stack:
        for layer in checking:
            vars(layer)[CHECK_REPLIES_STEP] = partial(getattr(UncheckedFedAvg, CHECK_REPLIES_STEP), layer)
            stack.callback(vars(layer).pop, CHECK_REPLIES_STEP)
        yield


def wrap_with_outer_steps(inner: Strategy, outer: Strategy, prepare_loop: Callable[[StartCall], None]) -> Strategy:
    """Return an object with the `start` of `inner`'s class and the steps of `outer`.

    The subclass's loop must see itself as `self`, with its own state, and still call the outer steps.
    `prepare_loop` gets the call that reaches Flower's own loop, and may change it.
    """
    view: Any = _view_as(_make_delegating_class(type(inner)), inner)
    view.outer = outer
    view._prepare_loop = prepare_loop
    return view  # type: ignore[no-any-return]


class ForwardedAttributes:
    """Reads and sets the attributes of `self.strategy` that the wrapper lacks. Set `strategy` last in `__init__`."""

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the wrapped strategy, so that an app can use its own attributes and methods."""
        if name.startswith("__") or "strategy" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return self._get_wrapped_attribute(name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute. If only the wrapped strategy has it, set it there."""
        inner = self.__dict__.get("strategy")
        is_own = inner is None or name in self.__dict__ or hasattr(type(self), name) or not hasattr(inner, name)
        object.__setattr__(self if is_own else inner, name, value)

    def _get_wrapped_attribute(self, name: str) -> Any:
        raise NotImplementedError


class _SameModelFedAvg(UncheckedFedAvg):
    """FedAvg for replies that all carry the same model, which is then their average."""

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Return that model. If the replies differ, return their average."""
        replies = list(replies)
        models = [next(iter(select_records(reply.content, ArrayRecord).values())) for reply in replies]
        if len({tuple(map(id, model.values())) for model in models}) != 1:
            return super().aggregate_train(server_round, replies)
        contents = [reply.content for reply in replies]
        return models[0].copy(), self.train_metrics_aggr_fn(contents, self.weighted_by_key)


class _FinishingStep:
    """Turns the result of Flower's own class, which comes next, into the model that is sent out next."""

    __slots__ = ("_finish_model",)  # apart from the strategy's own state
    _finish_model: Callable[[ArrayRecord], ArrayRecord]

    @record_average
    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        arrays, metrics = super().aggregate_train(server_round, replies)  # type: ignore[misc]
        return arrays and self._finish_model(arrays), metrics


class _OuterSteps:
    """Delegates each step to another strategy, `outer`."""

    __slots__ = ("_prepare_loop", "outer")
    outer: Strategy

    def configure_train(self, *args: Any, **kwargs: Any) -> Any:
        return self.outer.configure_train(*args, **kwargs)

    def aggregate_train(self, *args: Any, **kwargs: Any) -> Any:
        return self.outer.aggregate_train(*args, **kwargs)

    def configure_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        return self.outer.configure_evaluate(*args, **kwargs)

    def aggregate_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        return self.outer.aggregate_evaluate(*args, **kwargs)

    def summary(self) -> None:
        self.outer.summary()


class _FlowerLoop(Strategy):
    """Stands before Flower's loop, so it sees the arguments that a subclass's `start` has added or changed."""

    _prepare_loop: Callable[[StartCall], None]

    def start(self, *args: Any, **kwargs: Any) -> Result:
        call = StartCall(Strategy, args, kwargs)
        self._prepare_loop(call)
        return super().start(*call.args, **call.kwargs)


@cache
def _make_robust_class(cls: type[Strategy]) -> type[Strategy]:
    """Return a subclass with `_FinishingStep` before Flower's own class, and `_SameModelFedAvg` before FedAvg.

    The new class has no code of its own. It is made here, because a user's class is known no earlier.
    """
    flower_class = next(base for base in cls.__mro__ if is_from_flower(base))
    between = () if flower_class is FedAvg else (flower_class,)
    finishing = type(flower_class.__name__, (_FinishingStep, *between, _SameModelFedAvg), {})
    return finishing if cls is flower_class else type(cls.__name__, (cls, finishing), {})


@cache
def _make_delegating_class(cls: type[Strategy]) -> type[Strategy]:
    """Return this class between `_OuterSteps` and `_FlowerLoop`. The new class has no code of its own, either."""
    return type(f"Robust{cls.__name__}", (_OuterSteps, cls, _FlowerLoop), {})


def _view_as(cls: type[Strategy], strategy: Strategy) -> Strategy:
    """Return an object of another class with the strategy's own state."""
    view: Strategy = object.__new__(cls)
    view.__dict__ = strategy.__dict__
    return view
