"""Whether enough nodes are connected for the aggregator: the wait before a round, and the checks of the first one."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from logging import getLogger
from typing import Any

from flwr.serverapp import Grid

from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.round_settings import RoundSettings
from byzflow_flower.robust.waits.waiting import FLOWER_MINIMUM, Sampling, choose_patience, wait_for_last_node
from byzflow_flower.robust.wrapped.wrapping import list_nested_strategies

logger = getLogger("flwr")  # Flower's own
ListNodes = Callable[[], Collection[Any]]
MINIMUMS = (
    *("min_train_nodes", "min_evaluate_nodes", "min_available_nodes"),
    *("min_fit_clients", "min_evaluate_clients", "min_available_clients"),  # of the older API
)


@dataclass(frozen=True)
class NodeCheck:
    """The check of one round. `excluded` is the option `exclude_nodes`, and `rounds` the length of the run."""

    rule: RoundSettings
    nodes: Participants
    excluded: Collection[int]
    rounds: int
    is_first_round: bool

    def wait_for_minimum(
        self, sampling: Sampling, list_nodes: ListNodes, grid: Grid | None, get_node_id: Callable[[Any], int]
    ) -> None:
        """Wait until the sample is large enough. Excluded nodes do not help the aggregator."""

        def count_needed(sampled: int, connected: int) -> int:
            """Return the smallest valid sample. If the exclusions leave too few nodes, add their number."""
            needed = self.rule.count_needed(sampled, max(connected, self.nodes.num_members), self.rounds)
            if not self.excluded:
                return needed
            num_excluded = sum(get_node_id(node) in self.excluded for node in list_nodes())
            if connected - num_excluded < needed:
                return needed + num_excluded
            return needed

        def advise(sampled: int, connected: int) -> str:
            if sampled >= self.rule.count_needed(sampled, max(connected, self.nodes.num_members), self.rounds):
                return "stop the run and remove ids from exclude_nodes"
            return f"stop the run and {self.rule.advise_on_sample(sampling, sampled, connected, self.rounds)}"

        connected_before = 0 if self.is_first_round else len(self.nodes.connected)
        sampling.wait_for_nodes(list_nodes, grid, count_needed, connected_before, advise)

    def wait_for_nodes(
        self, sampling: Sampling, list_nodes: ListNodes, grid: Grid | None, get_node_id: Callable[[Any], int]
    ) -> None:
        """Wait for the nodes of a round of training, and warn if f follows from only some of them."""
        self.wait_for_minimum(sampling, list_nodes, grid, get_node_id)
        if self.rule.f == "auto" and self.rule.fraction and sampling.fraction:
            self._guard_share_of_nodes(sampling, list_nodes, grid, self.rule.fraction)
        if self.rule.chooses_f and sampling.fraction and not self.nodes.num_members:
            may_grow = wait_for_last_node(list_nodes, grid)
            if may_grow and sampling.minimum <= FLOWER_MINIMUM:
                logger.warning(
                    "%s: the run begins with %d nodes. If more will connect, attackers may be many of the "
                    "first: set %s to the number of honest nodes that you expect",
                    *(sampling.step, len(list_nodes()), sampling.available_setting),
                )

    def check_fixed_grid(self, sampling: Sampling, grid: Grid) -> None:
        """Raise TooFewClients if the first sample will be too small, on a `LocalGrid`, which gets no more nodes.

        So the run fails before the server evaluates the initial model. Other grids fail in `check_first_sample`.
        """
        if self.is_first_round and sampling.is_certain and sampling.fraction and choose_patience(grid) == 0:
            connected = len(set(grid.get_node_ids()))
            if connected >= sampling.minimum:
                self.rule.check_enough_clients(sampling.predict_size(connected), connected, self.rounds, sampling)

    def check_first_sample(self, sampling: Sampling) -> None:
        """Raise TooFewClients if the sample is too small, or the exclusions leave too few nodes."""
        num_sampled = len(self.nodes.requests)
        connected = self.nodes.connected
        self.rule.check_enough_clients(num_sampled, len(connected), self.rounds, sampling)
        present = connected.intersection(self.excluded)
        if present:
            self.rule.check_remaining_nodes(num_sampled, len(connected), len(present), self.rounds)

    def count_spare_nodes(self) -> int:
        """Return how many ids `exclude_nodes` can have before too few nodes are left."""
        connected = self.nodes.connected
        needed = self.rule.count_needed(len(self.nodes.requests), len(connected), self.rounds)
        return len(connected.union(self.excluded)) - needed

    def warn_if_flower_may_hang(self, strategy: Any, f: int) -> None:
        """Log a warning if Flower would wait without limit for its minimum of nodes once f nodes leave."""
        connected = len(self.nodes.connected)
        staying = max(0, connected - f)
        for layer in list_nested_strategies(strategy):
            settings = [f"{name}={getattr(layer, name)}" for name in MINIMUMS if getattr(layer, name, 0) > staying]
            if not settings:
                continue
            advice = f"set at most {staying}"
            for name in ("fraction_train", "fraction_fit"):
                is_sized_by_minimum = int(getattr(layer, name, 1) * connected) < len(self.nodes.requests)
                if is_sized_by_minimum and len(self.nodes.requests) > staying:
                    advice += f", and {name}=1.0 so that the sample does not shrink"
            logger.warning(
                "configure_train: %s, but with f=%d only %d of the %d nodes are sure to stay, and Flower waits without "
                "limit for one that leaves; %s",
                *(" and ".join(settings), f, staying, connected, advice),
            )
            return

    def _guard_share_of_nodes(
        self, sampling: Sampling, list_nodes: ListNodes, grid: Grid | None, fraction: float
    ) -> None:
        """Wait for nodes that are connecting, and warn if f="auto" takes its share of only some of all nodes.

        The server cannot know how many nodes will come, and attackers can be the first.
        """
        nodes = self.nodes
        count_malicious = self.rule.count_malicious
        # With a higher minimum than this, attackers could stall the run by leaving.
        minimum = f"{1 - fraction:.0%} of all nodes, rounded down"
        advice = f"give f as a number, or set {sampling.available_setting} to {minimum}"
        if not nodes.num_members:  # no round has begun yet; later rounds do not wait, and only warn of growth
            may_grow = wait_for_last_node(list_nodes, grid)
            if may_grow and sampling.minimum <= FLOWER_MINIMUM:
                connected = len(list_nodes())
                logger.warning(
                    '%s: f="auto" expects %d malicious nodes among the %d that are connected now. If more will '
                    "connect, attackers may be among the first: %s",
                    *(sampling.step, count_malicious(connected), connected, advice),
                )
            return
        connected = len(list_nodes())
        if count_malicious(connected) > count_malicious(nodes.num_members) and not nodes.has_warned_of_growth:
            nodes.has_warned_of_growth = True
            if sampling.minimum >= connected - count_malicious(connected):
                advice = "give f as a number"
            logger.warning(
                '%s: %d nodes are connected, and f="auto" was computed from only %d so far. More attackers than f may '
                "have changed the model: next time, %s",
                *(sampling.step, connected, nodes.num_members, advice),
            )
