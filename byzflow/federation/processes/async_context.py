"""The context in which a peer's ordinary program never waits for its neighbours.

A round is a measure of the run's progress, as in the simulation: a peer skips the rounds that f + 1 neighbours
finished during its step. f attackers cannot move that measure beyond the fastest honest peer.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from copy import copy
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from byzflow.aggregation.participation import resolve_aggregator
from byzflow.engine.screening import EVIDENCE, keeps_evidence
from byzflow.federation.network.latest import LatestInbox
from byzflow.federation.network.local import MAX_ROUNDS_AHEAD
from byzflow.federation.network.messages import Heard, NodeId
from byzflow.federation.processes.node_process import CatchUpContext
from byzflow.federation.rounds.aggregation import NodeAggregator, is_valid_vector

MAX_STEP_FACTOR = 3.0  # of a slow peer's step; its gradient is from an old model, and may be very old


@dataclass
class _Step:
    """The local step of one round."""

    start: Tensor
    end: Tensor
    skipped_rounds: int = 0
    returned: Tensor | None = None
    """The trained model as the program holds it."""
    sent: Tensor | None = None
    """The same model at the time of sending, which a program may delay."""


class AsyncContext(CatchUpContext):
    """Mixes with the neighbours' latest models, and keeps a slow peer's model near those of the fast ones."""

    inbox: LatestInbox
    repeats_last_round: Callable[[], Awaitable[bool]]
    """Awaited after the last round; returns whether that round runs once more."""
    is_rejoining: Callable[[], bool]
    """Returns whether too few neighbours are connected so far to catch up with them."""
    mixing_weights: dict[NodeId, float]
    """The weights that plain gossip would give to the models of this round."""

    def start_at(self, round: int) -> None:
        self.mixing_weights = {}
        self._model_round = round  # the progress of the run that this node's model reflects
        self._caught_up_model: Tensor | None = None  # in this round
        self._lent_model: Any = None  # which the program has read in this round
        self._step: _Step | None = None
        self._starts_at_arrival: dict[NodeId, Tensor | None] = {}

    async def turn(self) -> int | None:
        last_round = self.barrier.allowed - 1
        self._caught_up_model = None
        self._lent_model = None
        self._step = None
        if self._began is not None:
            if self.round == last_round:
                return await self._repeat_or_end()
            self._model_round += 1
        await self._catch_up(await self._read_model())
        await self.barrier.jump_to_round(self.id, min(self._model_round, last_round))
        return await super().turn()

    async def _repeat_or_end(self) -> int | None:
        if not await self.repeats_last_round():
            return await super().turn()
        self._results.clear()
        self._received.clear()
        return self.round

    async def model(self) -> Any:
        self._lent_model = await super().model()
        return self._lent_model

    async def train(self, t: int) -> Any:
        start = await self._read_model()
        stepped = await super().train(t)
        if not (is_valid_vector(start, None) and is_valid_vector(stepped, start)):
            return stepped
        self._step = _Step(start, stepped)
        self._step.returned = await self._move_step(self._step)
        return self._step.returned

    async def _move_step(self, step: _Step) -> Tensor:
        """Return the trained model. If the neighbours have gone on meanwhile, the step is added to their model.

        Sent as it is, the trained model would undo their progress, and so look like an attack.
        """
        own = step.start if self._caught_up_model is None else self._caught_up_model
        step.skipped_rounds += await self._catch_up(own)
        if not step.skipped_rounds or self._caught_up_model is None:
            return step.end
        self._round_start = self.round, self._caught_up_model
        # The step stands for all skipped rounds. The square root keeps its noise at that of so many ordinary steps.
        change = min(math.sqrt(step.skipped_rounds), MAX_STEP_FACTOR) * (step.end - step.start)
        if self._lent_model is not None:  # the program subtracts this model, to get the step
            return step.start + change
        return self._caught_up_model + change

    async def _catch_up(self, own: Any) -> int:
        """Adopt the median of the neighbours that are ahead, if these are more than f. Return the skipped rounds."""
        f = self.run.f
        senders = self.senders(self.round)
        excluded = self._list_excluded(senders)
        claims = {node: self.inbox.claimed_rounds.get(node, 0) for node in senders if node not in excluded}
        ahead = [node for node, round in claims.items() if round >= self._model_round + MAX_ROUNDS_AHEAD]
        if len(ahead) <= f:
            return 0
        progress = sorted(claims.values(), reverse=True)[f]
        skipped_rounds = progress - self._model_round
        self._model_round = progress
        models = self.inbox.peek("half", ahead).values
        if models and is_valid_vector(own, None):
            median = NodeAggregator(resolve_aggregator("median", f), f, "own", audit=False)
            missing = tuple(node for node in senders if node not in models)
            self._caught_up_model = median.aggregate(Heard(models, missing), (self.id, own)).value
            await self.adopt(self._caught_up_model, self.round)
        return skipped_rounds

    async def send(self, to: Sequence[NodeId], type: str, value: Any, t: int) -> None:
        if self._step is not None and value is self._step.returned:
            value = self._step.sent = await self._move_step(self._step)
        await super().send(to, type, None if self.is_rejoining() else value, t)

    async def recv(self, type: str, t: int, senders: Sequence[NodeId], quorum: int | None = None) -> Heard:
        """Return at once the latest value of each of these nodes, unless it is too old."""
        if (type, t) not in self._received:
            self._received[type, t] = self.inbox.collect(type, senders)
        return self._received[type, t]

    async def aggregate(self, t: int, heard: Heard, own: Any = None, stage: str = "") -> Any:
        if own is not None and own is self._lent_model and self._caught_up_model is not None:
            own = self._caught_up_model
        elif self._step is not None and self._step.sent is not None and own is self._step.returned:
            own = self._step.sent
        usual = self.aggregator
        if usual is None or not keeps_evidence(usual.operator) or self.participant.byzantine:
            return await super().aggregate(t, self._limit_ages(t, heard), own, stage)
        start = self._round_start[1] if self._round_start[0] == t else await self._read_model()
        earlier = self._starts_at_arrival
        self._starts_at_arrival = {node: earlier.get(node) if node in heard.ages else start for node in heard.values}
        if self._caught_up_model is None:  # else this node's own model is too new to judge others by it
            if not heard.ages:
                return await super().aggregate(t, self._limit_ages(t, heard), own, stage)
            await self._judge_new_models(usual, t, heard, own, start)
        without_memory = copy(usual)
        without_memory.state = {}
        heard = self._limit_ages(t, self._drop_excluded(heard))
        return await self._aggregate_with(without_memory, t, heard, own, stage)

    async def _judge_new_models(self, aggregator: NodeAggregator, t: int, heard: Heard, own: Any, start: Any) -> None:
        """Update the evidence on the senders of new models. Each model is judged once.

        A stale model points backwards from here. So it serves for comparison with the direction that it had at arrival.
        """
        values = dict(heard.values)
        for node in heard.ages:
            earlier_start = self._starts_at_arrival[node]
            if is_valid_vector(start, None) and earlier_start is not None:
                values[node] = values[node].to(start) + (start - earlier_start)
        before = aggregator.state.get(EVIDENCE, {})
        tell = self.tell
        self.tell = lambda event: None
        try:
            await super().aggregate(t, Heard(values, heard.missing), own)
        finally:
            self.tell = tell
        after = aggregator.state.get(EVIDENCE, {})
        for node in heard.ages:
            if node in before:
                after[node] = before[node]
            else:
                after.pop(node, None)

    def _limit_ages(self, t: int, heard: Heard) -> Heard:
        """Return the models with the ages by which their weights fall: a weight is divided by 1 + age.

        Stale models slow a node down, but they carry the data of slow peers. So together they keep at least the weight
        of one neighbour.
        """
        stale = [node for node in heard.ages if node in heard.values]
        ages = {node: min(heard.ages[node], len(stale) - 1) for node in stale}
        weights = self.run.mixing(t).around(self.id)
        self.mixing_weights = {node: weight / (1 + ages.get(node, 0)) for node, weight in weights.items()}
        return replace(heard, ages=ages)

    def _list_bridges(self, heard: Heard) -> Collection[NodeId]:
        """Treat stale models as bridges, which are clipped, but lose no weight for their distance."""
        return {*super()._list_bridges(heard), *heard.ages}
