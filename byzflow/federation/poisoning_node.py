"""The node of an attack that steers its own training, such as `neurotoxin`."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from byzflow.errors import RowsError, SpecError
from byzflow.federation.nodes import AttackNode, LearnerNode
from byzflow.learning.steps.placement import move_batch
from byzflow.poisoning import PoisoningAttack

MAX_AIM_SAMPLES = 128
Batch = tuple[Tensor, Tensor]
Preview = Callable[[Tensor], tuple[Tensor | None, float]]
"""From the vector of all attackers to the server's aggregate, and their weight in it: 1 as in a mean."""


class PoisoningNode(AttackNode):
    """A malicious node that poisons each batch. Its `learner` has the clean `data`; `most` is the largest input."""

    learner: LearnerNode

    def __init__(self, attack: PoisoningAttack, learner: LearnerNode, data: Batch, most: float) -> None:
        super().__init__("mimic", learner)
        self.attack = self._poisoning = attack
        self._most = most
        self._attack_state: dict[str, Tensor] = {}
        stride = max(1, math.ceil(len(data[1]) / MAX_AIM_SAMPLES))
        self._aim = attack.aim(data[0][::stride], data[1][::stride], most)

    def attack_against(self, aggregator: str, step: str) -> list[str]:
        """Return the needs of the attack: always the "round", perhaps the honest "vectors" and the "server"."""
        super().attack_against(aggregator, step)
        attack = self._poisoning
        return ["vectors"] * attack.uses_honest_grads + ["round"] + ["server"] * attack.needs_server

    def attack_in_round(self, round: int, place: int, honest: Sequence[Tensor], preview: Preview | None) -> Any:
        """Return the vector (d,) of the attacker at this place among the attackers."""
        attack, learner = self._poisoning, self.learner.learner
        training = _Training(
            self.learner,
            self._step_method,
            lambda batch: attack.poison_batch(batch[0], batch[1], self._most, round + place),
            self._aim,
            preview if attack.is_active(round) else None,
            [array.shape for array in learner.model.schema if array.kind == "parameter"],
            self._attack_state,
            (learner.batches.epoch, learner.batches.position),
        )
        if not attack.is_active(round):
            return training.compute_update(poisoned=False)
        if not honest:  # it needs none, or all nodes of this round attack
            own = training.compute_update()
            received: dict[str, Any] = {"received": self.learner.get_parameters()} if self._is_gossip else {}
            return attack([own], own=[own], **received)[0]
        try:
            return attack.train(training, move_batch(list(honest), learner.device))
        except RowsError:  # no honest vector is finite
            return None

    def state(self) -> dict[str, Any]:
        """Return the state from which the node can continue."""
        return super().state() | {"attack": dict(self._attack_state)}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a state that `state` returned."""
        super().load_state(state)
        self._attack_state = dict(state.get("attack", {}))


@dataclass
class _Training:
    """The `LocalTraining` of one round."""

    node: LearnerNode
    step_method: str
    poison: Callable[[Batch], Batch]
    aim: Batch
    preview: Preview | None
    shapes: Sequence[tuple[int, ...]]
    state: dict[str, Tensor]
    first_batch: tuple[int, int]  # epoch and position

    def compute_update(self, *, poisoned: bool = True, project: Callable[[Tensor], Tensor] | None = None) -> Tensor:
        learner = self.node.learner
        if (learner.batches.epoch, learner.batches.position) != self.first_batch:
            learner.batches.seek(*self.first_batch)
        start, momentum, first_step = self.node.get_parameters(), learner.mean, learner.steps
        is_candidate = self.preview is not None  # which must not mix with the worker's momentum

        def prepare_step(batch: Batch) -> Batch:
            """Project the steps so far. A learner draws a batch before each step, whatever its optimiser is."""
            if project is not None and learner.steps > first_step:
                learner.model.set(start + project(learner.model.get() - start))
            return self.poison(batch) if poisoned else batch

        learner.batch_attack = prepare_step if poisoned or project is not None else None
        learner.mean = None if is_candidate else momentum
        try:
            update: Tensor = getattr(self.node, self.step_method)()
        finally:
            learner.batch_attack = None
            learner.mean = momentum if is_candidate else learner.mean
        return update if project is None else project(update)

    def try_update(self, update: Tensor) -> tuple[float, float]:
        if self.preview is None:
            raise SpecError("try_update needs the server: set needs_server = True in the attack's class")
        learner, (aggregate, weight) = self.node.learner, self.preview(update)
        if aggregate is None:
            return math.inf, 0.0
        if not len(self.aim[1]):  # all its samples have the label that it wants
            return -weight, weight
        factor = 1.0 if self.step_method == "local_update" else -learner.optimizer_step.lr
        return learner.loss(self.aim, at=learner.model.get() + factor * aggregate.to(learner.device)), weight
