"""The context in which a peer's ordinary program never waits for its neighbours.

A round is a measure of the run's progress, as in the simulation: a peer skips the rounds that f + 1 neighbours
finished during its step. f attackers cannot move that measure beyond the fastest honest peer.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from byzflow.aggregation.memory.exclusion import can_exclude
from byzflow.engine.declared_state import Exclusion
from byzflow.federation.processes.node_process import CatchUpContext
from byzflow.federation.rounds.aggregation import NodeAggregator, Outcome
from byzflow.federation.rounds.node_context import NodeEvent
from byzflow.federation.rounds.own_history import OwnHistory
from byzflow.peers.catch_up import compute_median_model, find_run_progress
from byzflow.peers.network.latest import LatestInbox
from byzflow.peers.network.local import MAX_ROUNDS_AHEAD
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.peers.vector_aggregator import is_valid_vector

# A slow peer's gradient may come from a very old model.
MAX_STEP_FACTOR = 3.0
MIN_COMPARED_NEIGHBOURS = 3  # `screened_gossip` judges no direction with fewer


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
    usual_weights: dict[NodeId, float]
    """The weights that honest models of their ages would have in this round."""

    def start_at(self, round: int) -> None:
        self.usual_weights = {}
        self._model_round = round  # the progress of the run that this node's model reflects
        self._caught_up_model: Tensor | None = None  # in this round
        self._lent_model: Any = None  # which the program has read in this round
        self._step: _Step | None = None
        self._own_history = OwnHistory(self.inbox.staleness)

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
        self._own_history.add_model(start)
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
        progress = find_run_progress(claims.values(), f)
        skipped_rounds = progress - self._model_round
        self._model_round = progress
        models = self.inbox.peek("half", ahead).values
        if models and is_valid_vector(own, None):
            self._caught_up_model = compute_median_model(models.values(), own, f)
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
        self.usual_weights = dict(self._compute_mixing_weights(t, heard))
        usual = self.aggregator
        if usual is None or not can_exclude(usual.operator) or self.participant.byzantine:
            return await super().aggregate(t, heard, own, stage)
        if self._caught_up_model is not None:
            await self._judge_from_old_model(usual, t, heard)
            outcome = await self._mix(usual.fork(keeps_memory=False), t, self._drop_excluded(heard), own)
        else:
            heard = self._mark_delayed(usual, heard)
            outcome = await self._mix(usual, t, self._select_comparable(usual, heard), own)
            outcome = await self._mix_stale_models(usual, t, self._drop_excluded(heard), outcome)
        self.tell(NodeEvent(self.id, t, replace(outcome, missing=heard.failed), heard=heard, stage=stage))
        return outcome.value

    async def mix_final_models(self, t: int, own: Tensor) -> None:
        """Mix with the neighbours that have finished too. Without a step, that gives no evidence."""
        assert self.aggregator is not None
        senders = self.senders(t)
        finished = [node for node in senders if self.inbox.claimed_rounds.get(node, 0) >= self.round]
        models = self.inbox.peek("half", finished).values
        heard = self._drop_excluded(Heard(models, tuple(node for node in senders if node not in models)))
        outcome = await self._mix(self.aggregator.fork(keeps_memory=False), t, heard, own)
        await self.adopt(outcome.value, t)

    def _mark_delayed(self, aggregator: NodeAggregator, heard: Heard) -> Heard:
        """Return the models with an age also for those that were stale when they arrived.

        A delay explains an earlier disagreement, so that evidence is dropped, unless it has made its sender suspect.
        """
        ages = dict(heard.ages)
        suspects = _list_suspects(aggregator, heard.values)
        for node, model in heard.values.items():
            claimed_delay = self.round - self.inbox.claimed_rounds.get(node, 0)
            if node not in ages and (delay := self._own_history.measure_delay(model, claimed_delay)):
                ages[node] = delay
                if node not in suspects:
                    aggregator.receiver.forget_sender(node)
        return replace(heard, ages=ages)

    def _select_comparable(self, aggregator: NodeAggregator, heard: Heard, keeps_suspects: bool = False) -> Heard:
        """Return the new models. A stale one points backwards, as an attack does, and would loosen the clipping."""
        nodes = [node for node in heard.values if node not in heard.ages]
        suspects = _list_suspects(aggregator, nodes)
        if keeps_suspects:
            nodes = [node for node in nodes if node not in suspects]
        elif len(nodes) < MIN_COMPARED_NEIGHBOURS:  # such a round would clear a suspect, whatever its direction
            nodes = [node for node in nodes if node not in suspects or suspects[node].agreement is None]
        others = [node for node in heard.values if node not in nodes]
        return Heard({node: heard.values[node] for node in nodes}, (*heard.missing, *others))

    async def _judge_from_old_model(self, aggregator: NodeAggregator, t: int, heard: Heard) -> None:
        """Update the evidence as seen from before the catch-up. From their own median, honest models point apart."""
        if self._step is None or not self._step.skipped_rounds:
            return
        comparable = self._select_comparable(aggregator, heard, keeps_suspects=True)
        await self._mix(aggregator, t, comparable, self._step.end, start=self._step.start)

    async def _mix_stale_models(self, aggregator: NodeAggregator, t: int, heard: Heard, first: Outcome) -> Outcome:
        """Return the outcome of the new models, mixed with the stale ones. The new ones only set the clipping here."""
        stale = [node for node in heard.values if node in heard.ages]
        if not stale or first.value is None:
            return first
        new = [node for node in heard.values if node not in stale]
        mixing_weights = {**self._compute_mixing_weights(t, heard), **dict.fromkeys(new, 0.0)}
        second = await self._mix(aggregator.fork(keeps_memory=False), t, heard, first.value, weights=mixing_weights)
        if second.value is None:
            return first
        weights = {node: weight * second.weights.get(self.id, 1.0) for node, weight in first.weights.items()}
        stale_weights = {node: second.weights[node] for node in stale if node in second.weights}
        self.usual_weights |= stale_weights  # being clipped is usual for them
        rejected = {**first.rejected, **second.rejected}
        return replace(second, weights=weights | stale_weights, rejected=rejected, votes=0)

    def _compute_mixing_weights(self, t: int, heard: Heard) -> Mapping[NodeId, float]:
        """Divide each weight by 1 + age, but by the number of stale models at most.

        They slow a node down, but carry the data of slow peers. So together they keep the weight of one neighbour.
        """
        weights = dict(self.run.mixing(t).around(self.id))
        stale = [node for node in heard.ages if node in heard.values and node in weights]
        for node in stale:
            weights[node] /= min(1 + heard.ages[node], len(stale))
        return weights

    def _list_bridges(self, heard: Heard) -> Collection[NodeId]:
        """Treat stale models as bridges, which are clipped, but lose no weight for their distance."""
        return {*super()._list_bridges(heard), *heard.ages}


def _list_suspects(aggregator: NodeAggregator, nodes: Iterable[NodeId]) -> dict[NodeId, Exclusion]:
    return {
        node: exclusion for node, exclusion in aggregator.receiver.list_exclusions(nodes).items() if exclusion.is_strong
    }
