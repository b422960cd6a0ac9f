"""The wait for nodes before a strategy samples them.

Flower fixes the size of a sample first, and waits for nodes afterwards. Without this wait, a server that starts before
its clients would sample the minimum of two.
"""

import time
from collections.abc import Callable, Collection
from logging import getLogger
from typing import Any, Self

from byzflow.errors import FederationError, SpecError
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower
from byzflow_flower.robust.wrapped.wrapping import list_nested_strategies

logger = getLogger("flwr")  # Flower's own
POLL_SECONDS = 0.5
# Seconds without a new node, after which a wait ends:
SIMULATION_SECONDS = 2  # it registers its nodes while the server app starts
# This wait is for an unknown kind of grid or client, and for a fraction that is far too small.
SHORT_SECONDS = 20
RETURN_SECONDS = 120
DEPLOYMENT_SECONDS = 3600
# Flower waits for the strategy's own minimum in any case.
MINIMUM_SECONDS = 86400
# A SuperNode tries to connect more often than this. New nodes must not prolong the wait for ever.
QUIET_SECONDS = 5
MAX_ARRIVAL_SECONDS = 120
FLOWER_MINIMUM = 2  # the default of a strategy's minimums
SIMULATION_CLASSES = ("InMemoryGrid", "RayActorClientProxy")


def choose_patience(source: Any) -> float:
    """Return the seconds to wait for one more node of a grid, or of the server of a `ClientProxy`.

    A `source` of None stands for a server of the older API without any client. That is a deployment, because a
    simulation would have registered its clients already. The result is 0 for a `LocalGrid`, whose nodes are fixed.
    """
    if source is None:
        return DEPLOYMENT_SECONDS
    grid = getattr(source, "grid", None)
    if hasattr(grid, "get_node_ids") and grid is not source:
        return choose_patience(grid)
    if getattr(getattr(source, "get_node_ids", None), "__qualname__", "") == "LocalGrid.get_node_ids":
        return 0
    if type(source).__name__ in SIMULATION_CLASSES:
        return SIMULATION_SECONDS
    return DEPLOYMENT_SECONDS if is_from_flower(type(source)) else SHORT_SECONDS


def check_pool_fits(pool: Any, source: Any) -> None:
    """Raise SpecError for Ray workers in Flower's simulation. `source` is as in `choose_patience`."""
    if pool is not None and choose_patience(source) == SIMULATION_SECONDS and "ray" in pool.list_schemes():
        raise SpecError('Flower\'s simulation owns all CPUs of Ray, so pool="ray:" gets none: pass pool="process:"')


def _choose_patience_of_nodes(nodes: Collection[Any], grid: Any) -> float:
    if grid is None:  # in the older API, any client shows the kind of its server
        return choose_patience(next(iter(nodes), None))
    return choose_patience(grid)


def wait_for_last_node(list_nodes: Callable[[], Collection[Any]], grid: Any = None) -> bool:
    """Wait while nodes connect one after another. Return whether more may connect later, unlike in a simulation."""
    max_connected = -1
    start = last_arrival = time.monotonic()
    while True:
        nodes = list_nodes()
        patience = _choose_patience_of_nodes(nodes, grid)
        now = time.monotonic()
        if len(nodes) > max_connected:
            max_connected = len(nodes)
            last_arrival = now
        if now - last_arrival >= min(patience, QUIET_SECONDS) or now - start >= MAX_ARRIVAL_SECONDS:
            return patience > SIMULATION_SECONDS
        time.sleep(POLL_SECONDS)


def wait_for_validators(nodes: Collection[int], grid: Any, is_resumed: bool) -> list[int]:
    """Wait until these nodes are connected, and return those that did not come."""
    patience = min(choose_patience(grid), RETURN_SECONDS) if is_resumed else choose_patience(grid)
    deadline = time.monotonic() + patience
    announced = None
    while (missing := sorted(set(nodes).difference(grid.get_node_ids()))) and time.monotonic() < deadline:
        if missing != announced:
            logger.info("configure_train: waiting up to %d s for the validators %s of ClientLoss", patience, missing)
            announced = missing
        time.sleep(POLL_SECONDS)
    return missing


class Sampling:
    """The sampling of a step: "train", "fit" or "evaluate". `unit` is "nodes", or "clients" in the older API.

    A strategy is expected to follow Flower's settings for the sample. One that has none is expected to take all nodes.

    Attributes
    ----------
    is_certain : whether Flower's own method samples, so that `predict_size` is exact.
    fraction, smallest : the sampled share of the connected nodes, and the smallest size of a sample.
    minimum, setting : the number of connected nodes for which Flower waits, and the name of the setting that gives it.
    """

    def __init__(self, strategy: Any, step: str, unit: str) -> None:
        self.step = f"configure_{step}"
        self.setting = f"min_available_{unit}"
        self.available_setting = self.setting
        self._size_setting = f"min_{step}_{unit}"
        self._fraction_setting = f"fraction_{step}"
        layers = (layer for layer in list_nested_strategies(strategy) if hasattr(layer, self._size_setting))
        known = next(layers, None)
        self.is_certain = is_from_flower(getattr(type(known), self.step, None))
        self._has_settings = known is not None
        self.fraction = float(getattr(known, f"fraction_{step}", 1))
        self.smallest = int(getattr(known, f"min_{step}_{unit}", 0))
        self.minimum = max(self.smallest, int(getattr(known, self.setting, 0)))
        if self.minimum > getattr(known, self.setting, 0):
            self.setting = f"min_{step}_{unit}"

    @classmethod
    def of_training(cls, strategy: Any) -> Self:
        return cls.of_step(strategy, "train")

    @classmethod
    def of_step(cls, strategy: Any, step: str) -> Self:
        """Return the sampling of "train" or "evaluate", in the API of the innermost strategy."""
        innermost = list_nested_strategies(strategy)[-1]
        if hasattr(innermost, "configure_fit") and not hasattr(innermost, "configure_train"):
            return cls(strategy, "fit" if step == "train" else step, "clients")
        return cls(strategy, step, "nodes")

    def advise_size(self, size: int, staying: int) -> str:
        """Return the change that gives samples of this size. Flower may hang if its minimum exceeds `staying` nodes."""
        if not self._has_settings:
            return f"let {self.step} sample at least {size}"
        if size > staying:
            return f"sample at least {size}, with {self._fraction_setting}=1.0"
        return f"sample at least {size}, with {self._size_setting}={size}"

    def predict_size(self, connected: int) -> int:
        return min(connected, max(int(connected * self.fraction), self.smallest))

    def wait_for_nodes(
        self,
        list_nodes: Callable[[], Collection[Any]],
        grid: Any = None,
        count_needed: Callable[[int, int], int] = lambda sampled, connected: 0,
        before: int = 0,
        advise: Callable[[int, int], str] = lambda sampled, connected: "",
    ) -> None:
        """Wait until the strategy has its minimum of nodes, and its sample is large enough, or no more nodes come.

        Without `grid`, the nodes are `ClientProxy` objects. `count_needed(sampled, connected)` returns the size of the
        smallest valid sample. `before` is the number of nodes in the last round, or 0 in the first one. `advise`
        returns the remedy for a sample that is too small.

        Each new node starts the time limit again. At the limit, this returns although nodes are lacking. It raises
        FederationError only if Flower would then wait for ever in a simulation.
        """

        def lacks_nodes(connected: int) -> bool:
            size = self.predict_size(connected)
            return count_needed(size, connected) > size

        max_connected = -1
        last_arrival = 0.0
        while self.fraction:  # it never changes: a step with the fraction 0 is skipped, and needs no nodes
            nodes = list_nodes()
            connected = len(nodes)
            patience = _choose_patience_of_nodes(nodes, grid)
            has_simulation_started = patience == SIMULATION_SECONDS and connected > 0
            has_fixed_nodes = patience == 0 or has_simulation_started
            if connected < self.minimum:
                reason = f"{self.setting} is {self.minimum}"
                if not has_fixed_nodes:
                    patience = MINIMUM_SECONDS
            elif lacks_nodes(connected) and not (before and lacks_nodes(before)):  # one wait for each loss of nodes
                size = self.predict_size(connected)
                reason = f"a sample has {size} and the aggregator needs {count_needed(size, connected)} for its f"
                if before:
                    patience = min(patience, RETURN_SECONDS)
                many_more = 10 * max(connected, 100)
                if lacks_nodes(many_more):  # the fraction is far too small
                    patience = min(patience, SHORT_SECONDS)
            else:
                return
            if connected > max_connected:
                max_connected = connected
                last_arrival = time.monotonic()
                if patience:
                    message = "%s: %d nodes are connected, %s: waiting up to %d s for the next one%s"
                    advice = ""
                    if connected >= self.minimum:
                        advice = f". If no more will connect, {advise(self.predict_size(connected), connected)}"
                    logger.info(message, self.step, connected, reason, patience, advice)
            if time.monotonic() - last_arrival >= patience:
                if has_fixed_nodes and self.is_certain and connected < self.minimum:
                    raise FederationError(f"{connected} nodes exist, but {reason}: lower it, or simulate more nodes")
                return
            time.sleep(POLL_SECONDS)
