"""The base classes of attacks that need more of a run than its updates: the training, the model or earlier rounds."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Protocol

from torch import Tensor

from byzflow.operators import Attack


class LocalTraining(Protocol):
    """One round of an attacker's node in a federation. Updates are flat vectors (d,); they may be gradients."""

    shapes: Sequence[tuple[int, ...]]
    """The shapes of the arrays in an update, in their order."""
    state: dict[str, Tensor]
    """The state of the attack between rounds. Checkpoints hold it."""

    def compute_update(self, *, poisoned: bool = True, project: Callable[[Tensor], Tensor] | None = None) -> Tensor:
        """Train from the round's model on the round's batches, and return the update.

        `project` maps the update so far, after each step.
        """

    def try_update(self, update: Tensor) -> tuple[float, float]:
        """Return the loss on the attack's `aim` if all attackers send this update, and their weight at the server.

        The weight is 1 if they count as much as in a mean. Only an attack that `needs_server` may call it.
        """


@dataclass(frozen=True)
class PoisoningAttack(Attack):
    """Base class of attacks that poison each batch of their nodes. `uses_honest_grads` asks for the honest updates."""

    poisons: ClassVar[bool] = True
    needs_server: ClassVar[bool] = False
    """Whether it tries updates on the server's aggregator. The attackers then pool their data, and send one update."""

    @property
    def poisons_batches(self) -> bool:
        """Whether a federation calls `poison_batch` and `train`. If not, it calls `poisoned` once for all data."""
        return True

    @property
    def splits_trigger(self) -> bool:
        """Whether `poison_batch` differs from `poisoned`, so that an app's own trigger cannot stand for it."""
        return False

    def is_active(self, round: int) -> bool:
        """Return whether the nodes attack in this round, from 0. If not, they train on clean data."""
        return True

    def poison_batch(self, x: Tensor, y: Tensor, most: float, turn: int) -> tuple[Tensor, Tensor]:
        """Return a batch as `poisoned` does. `turn` is the round plus the attacker's place among the attackers."""
        return self.poisoned(x, y, most)

    def train(self, training: LocalTraining, honest: Sequence[Tensor]) -> Tensor:
        """Return the update (d,) that one attacker sends beside these honest ones."""
        update: Tensor = replace(self, f=1)(honest, own=[training.compute_update()])[0]
        return update


@dataclass(frozen=True)
class LocalAttack(Attack):
    """Base class of attacks that each attacker computes from its honest update, `own`, and from the received model.

    The rows are updates, or gradients with the extra `gradients=True`; they are never whole models. An attack that
    accepts `received` gets that model. One with a `wanted_class` gets `descent`: for each attacker, the negative
    gradient of the cross-entropy towards this class, on its own batch at that model. The state that
    `remember` returns is kept for each attacker.
    """

    @property
    def wanted_class(self) -> int | None:
        """The class of the extra `descent`; None if the attack needs no gradient."""
        return None


@dataclass(frozen=True)
class CourseAttack(Attack):
    """Base class of attacks that keep a direction between rounds. The rows are updates or gradients, never models.

    The direction is the vector `course` in the state of `explain`, also with f = 0. Pass it to the next call.
    """

    vectors: ClassVar[tuple[str, ...]] = ("course",)
