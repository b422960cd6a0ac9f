"""One run of `byzflow try`: it takes the place of the app's own call of its strategy, in either of Flower's APIs."""

import itertools
import re
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

from flwr.app import Message
from flwr.clientapp import ClientApp
from flwr.server import Server
from flwr.serverapp.strategy import Result, Strategy

from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.errors import ByzflowError, NoPrivacy, SpecError
from byzflow.operators import Operator
from byzflow.registry.plugins import AUTO
from byzflow_flower import legacy
from byzflow_flower.arrays.parameters import to_record
from byzflow_flower.audit.round_audit import RoundAudit
from byzflow_flower.cli.run_pool import RoundCallback
from byzflow_flower.cli.runs import Plan
from byzflow_flower.cli.try_advice import write_advice
from byzflow_flower.cli.try_legacy import AttackedStrategy, convert_history, evaluate_record
from byzflow_flower.cli.try_loss import AppLoss, NoLoss, choose_loss, find_reported_loss, find_server_loss
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.grids.attacked import AttackedGrid
from byzflow_flower.grids.local import LocalGrid
from byzflow_flower.mods.who import is_training
from byzflow_flower.robust.strategy import Robust, get_run
from byzflow_flower.robust.wrapped import privacy
from byzflow_flower.robust.wrapped.start_call import StartCall
from byzflow_flower.robust.wrapped.wrapping import TRAIN_STEPS, find_custom_step, find_innermost

PLAIN = "unprotected"  # the app without `Robust`, also where it has one
START_CALL = re.compile(rb"\.start\(\s*[^\s)]")


class OwnLoop(ByzflowError):
    def __init__(self, *args: Any) -> None:
        super().__init__(
            "the app trains in a loop of its own, without a strategy's start() or Flower's older Server, so it cannot "
            "be tried: protect that loop with byzflow.RobustServer, and attack it with byzflow_flower.AttackedGrid"
        )


class TrialRun:
    """The attack and the aggregator of one run, and afterwards what the app's last training has shown."""

    grid: Any
    result: Result | None = None
    audit: tuple[RoundAudit, ...] = ()
    note = ""
    advice: tuple[str, ...] = ()

    def __init__(self, plan: Plan, attack: str, aggregator: str, server_file: Path, on_round: RoundCallback) -> None:
        self._plan = plan
        self._attack = attack
        self._aggregator = aggregator
        self._server_file = server_file
        self._on_round = on_round
        self._loss: Any = None
        self._is_inside = False
        omits_f = VALIDATED in plan.aggregators and plan.f <= Tolerance().count_malicious(plan.clients)
        self._f = None if omits_f else plan.f
        """None if the default columns run, and the line without arguments tolerates the attackers."""

    def make_grid(self, client: ClientApp, config: Mapping[str, Any]) -> Any:
        self._clients = _GuardedGrid(dict.fromkeys(range(self._plan.clients), client), run_config=config)
        self._clients.check_training = self._check_training
        self.grid = self._add_attack(self._clients)
        return self.grid

    @contextmanager
    def intercept_servers(self) -> Iterator[None]:
        with self._intercept(Strategy, "start", self._start), self._intercept(Server, "fit", self._fit):
            yield

    def _add_attack(self, grid: LocalGrid) -> Any:
        return grid if self._attack == "none" else AttackedGrid(grid, self._attack, f=self._plan.f, against="mean")

    def _check_training(self) -> None:
        """Raise OwnLoop for training outside a strategy. An app that calls `start` later may warm up before."""
        if self._is_inside or self.result is not None:
            return
        if not any(START_CALL.search(file.read_bytes()) for file in self._server_file.parent.glob("*.py")):
            raise OwnLoop

    def _start(self, own: Strategy, *args: Any, **kwargs: Any) -> Result:
        strategy = own.strategy if isinstance(own, Robust) else own
        call = StartCall(type(strategy), args, kwargs)
        if self._aggregator != PLAIN:
            find_loss = partial(find_reported_loss, strategy, call, range(self._plan.f, self._plan.clients))
            options = self._choose_options(own, strategy, call.get_argument("evaluate_fn"), find_loss)
            if find_custom_step(strategy, TRAIN_STEPS, averages=None):  # the advice tells of it
                declared = get_run(own).wrapped.metrics if isinstance(own, Robust) else None
                options["strategy_metrics"] = declared or ("own" if self._aggregator == "mean" else "median")
            strategy = _TrialRobust(strategy, **options)
        _install_round_callback(strategy, lambda number: self._report_round(number, call.get_argument("num_rounds")))
        self._aim_attack(strategy)
        with call.share_timeout():
            result = strategy.start(*args, **kwargs)
        self._finish_run(own, strategy, result)
        return result

    def _fit(self, server: Server, num_rounds: int, *args: Any, **kwargs: Any) -> Any:
        """Run the rounds of a server of the older API."""
        own = server.strategy
        outer = AttackedStrategy(partial(self._report_round, rounds=num_rounds))
        outer.strategy = strategy = own.strategy if isinstance(own, legacy.Robust) else own
        for client in server.client_manager().all().values():
            vars(client)["grid"] = self._clients  # the attack comes later, when all have trained
        outer.grid = self.grid = self._add_attack(LocalGrid(dict.fromkeys(range(self._plan.clients), outer.app)))
        if self._aggregator != PLAIN:
            evaluate_fn = partial(evaluate_record, strategy)
            find_loss = partial(_find_older_loss, server, evaluate_fn)
            options = self._choose_options(getattr(own, "robust", None), strategy, evaluate_fn, find_loss)
            outer.strategy = _OlderTrialRobust(strategy, strategy_metrics="own", **options)
            self._aim_attack(outer.strategy.robust)
        server.set_strategy(outer)  # type: ignore[arg-type]
        server.set_max_workers(1)  # the clients share this process
        try:
            history, seconds = server.fit(num_rounds, *args, **kwargs)
        finally:
            server.set_strategy(own)
        self._finish_run(own, outer.strategy, convert_history(history))
        return history, seconds

    def _choose_options(
        self, own: Any, strategy: Any, evaluate_fn: Any, find_loss: Callable[[], tuple[Any, str]]
    ) -> dict[str, Any]:
        """Return the arguments of this column's `Robust`. `own` may be the app's, whose declarations stay."""
        aggregator = self._aggregator
        is_private = bool(privacy.find_privacy_wrappers(strategy))
        if aggregator == VALIDATED and is_private:
            raise SpecError("Validation would void the app's differential privacy.")
        own_loss = get_run(own).aggregator.server_loss if isinstance(own, Robust) else None
        self._loss, self.note = choose_loss(aggregator, own_loss, evaluate_fn, find_loss, self._plan)
        options: dict[str, Any] = {}
        if isinstance(own, Robust):
            options = get_run(own).get_node_options() | {"differences": get_run(own).aggregator.reader.patterns}
            options["heads"] = get_run(own).receiver.heads
        rule = AUTO if aggregator == VALIDATED else aggregator
        if rule != AUTO:  # the others treat all nodes and arrays alike
            options.pop("trusted_nodes", None)
            options.pop("heads", None)
        f: int | None = self._plan.f
        if aggregator == VALIDATED:
            f = None if callable(self._loss) else self._f
        elif aggregator == AUTO and self._loss is None and not is_private:
            f = self._f
        return options | {"aggregator": rule, "f": f, "server_loss": self._loss}

    def _aim_attack(self, strategy: Any) -> None:
        if isinstance(self.grid, AttackedGrid) and isinstance(strategy, Robust):
            self.grid.against = strategy

    def _report_round(self, number: int, rounds: int | None) -> None:
        if isinstance(self._loss, AppLoss):
            self._loss.server_round = number + 1
        self._on_round(number, max(number, rounds or 0))

    def _finish_run(self, own: Any, strategy: Any, result: Result) -> None:
        if isinstance(strategy, Robust | legacy.Robust):
            self.audit = tuple(strategy.audit)
            if isinstance(own, Robust | legacy.Robust):
                own.audit[:] = strategy.audit  # the app may read it
        self.advice = write_advice(own, self._loss, self._f, self._server_file)
        self.result = result

    @contextmanager
    def _intercept(self, base: type, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
        """Call `replacement` in place of a method of all classes with this base, except for calls inside it."""
        kinds: list[Any] = [base]
        for kind in kinds:
            kinds += [subclass for subclass in kind.__subclasses__() if subclass not in kinds]
        own = {kind: vars(kind)[name] for kind in kinds if name in vars(kind)}

        def wrap_method(method: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(method)
            def call_once(*args: Any, **kwargs: Any) -> Any:
                if self._is_inside:
                    return method(*args, **kwargs)
                self._is_inside = True
                try:
                    return replacement(*args, **kwargs)
                finally:
                    self._is_inside = False

            return call_once

        for kind, method in own.items():
            setattr(kind, name, wrap_method(method))
        try:
            yield
        finally:
            for kind, method in own.items():
                setattr(kind, name, method)


class _GuardedGrid(LocalGrid):
    check_training: Callable[[], None]

    def _assign_message_id(self, message: Message) -> str:
        if is_training(message):
            self.check_training()
        return super()._assign_message_id(message)


def _find_older_loss(server: Server, evaluate_fn: Any) -> tuple[Any, str]:
    """Return the loss at a server of the older API. Its strategy may hand out its initial model only once."""
    strategy: Any = server.strategy
    parameters = getattr(find_innermost(strategy), "initial_parameters", None)
    if parameters is None:
        raise NoLoss("The app has no model at the server: pass initial_parameters and evaluate_fn to its strategy.")
    return find_server_loss(evaluate_fn, to_record(parameters))


def _install_round_callback(strategy: Any, on_round: Callable[[int], None]) -> None:
    """Call `on_round` with the number of finished rounds, when the next one begins."""
    configure, counter = strategy.configure_train, itertools.count()

    def configure_train(*args: Any, **kwargs: Any) -> Any:
        if count := next(counter):
            on_round(count)
        return configure(*args, **kwargs)

    strategy.configure_train = configure_train


class _TrialRobust(Robust):
    """`Robust` for a trial, which publishes no model: a false privacy guarantee is a warning and no error."""

    def _choose_private_aggregator(self, strategy: Strategy, aggregator: Any, has_f: bool) -> Any:
        return aggregator  # a trial has attackers and an f, so "auto" is the rule that withstands them

    def _find_server_noise(
        self, strategy: Strategy, operator: Operator, conflicts: Sequence[str]
    ) -> privacy.ServerNoise | None:
        noise = None
        with suppress(SpecError):
            noise = super()._find_server_noise(strategy, operator, conflicts)
        for wrapper in privacy.find_privacy_wrappers(strategy):
            if wrapper.noise_multiplier and (noise is None or wrapper is not noise.wrapper):  # Flower's log is off
                warnings.warn(privacy.describe_false_guarantee(wrapper, operator), NoPrivacy, stacklevel=1)
        return noise


class _OlderTrialRobust(legacy.Robust):
    _robust_class = _TrialRobust
