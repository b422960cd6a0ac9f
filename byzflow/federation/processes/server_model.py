"""The model of a server that is a process of its own."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import Size, Tensor, nn

from byzflow.common.arrays.module_arrays import get_saved_buffers
from byzflow.errors import FederationError, ModelError, NonFiniteRows
from byzflow.federation.processes.buffers import PREFIX
from byzflow.learning.datasets import Split
from byzflow.learning.model_files.model_file import copy_state_dict
from byzflow.learning.model_vector import ModelVector, check_finite
from byzflow.learning.optimizer import OptimizerStep, count_velocity_numbers
from byzflow.learning.steps.metrics import evaluate
from byzflow.learning.task import CLASSIFICATION, Task

if TYPE_CHECKING:
    from byzflow.federation.nodes import LearnerNode


class ServerModel:
    """The model of a server. Its steps are equal to those of a `LearnerNode`, bit by bit.

    `step` is the optimizer step of the nodes: their own for gradients, their server step for updates. `test` is the
    data for `evaluate`, and `aim` as in a `LearnerNode`. `learner` has the server's own training data, for aggregators
    that need them. `task` sets the metrics. `server_loss` is as in a `Federation`, and `validation` as in a
    `LearnerNode`.
    """

    def __init__(
        self,
        module: nn.Module,
        step: OptimizerStep,
        test: Any = None,
        learner: LearnerNode | None = None,
        aim: Any = None,
        task: Task = CLASSIFICATION,
        *,
        server_loss: Callable[[Tensor], Any] | None = None,
        validation: Any = None,
    ) -> None:
        self.model, self.test, self.aim, self._learner = ModelVector(module), test, aim, learner
        self.task, self.server_loss = task, server_loss
        self._validation = validation
        self.velocity: Tensor | None = None
        self._step, self._frozen = step, ~self.model.trainable

    @property
    def has_test_data(self) -> bool:
        """Whether `evaluate` has samples. A loader counts as having some."""
        test = self.test.test_y if isinstance(self.test, Split) else self.test
        return test is not None and not (isinstance(test, Tensor) and not len(test))

    def set_lr(self, lr: float, updates: bool) -> None:
        """Set the step size of the nodes. The step with an aggregated update keeps its own."""
        if not updates:
            self._step = replace(self._step, lr=lr)
        if self._learner is not None:
            self._learner.set_lr(lr)

    def compute_own_vector(self, round: int, updates: bool) -> Tensor:
        """Return the update or the gradient (d,) that the server's own data give in this round."""
        if self._learner is None:
            raise FederationError("the server has no data of its own")
        self._learner.rejoin(round, self.model.get(), self.velocity, updates)
        vector = self._learner.local_update() if updates else self._learner.honest_gradient_for_next_batch()
        assert isinstance(vector, Tensor)
        return vector

    def compute_loss_after_step(self, step: Tensor, updates: bool) -> Any:
        """Return `server_loss` of the model after an update, or else a gradient, (d,). The model does not change."""
        if self.server_loss is None:
            raise FederationError("the server has no server_loss")
        try:
            state = self.compute_state_after_step(-step if updates else step)
        except ModelError, NonFiniteRows:  # the workers' vectors are at fault, and must not end the run
            return math.inf
        return self.server_loss(state["vector"])

    def compute_state_after_step(self, gradient: Tensor) -> dict[str, Tensor]:
        """Return the state after a step with a gradient (d,). The model itself does not change.

        Raises ModelError for another length, and NonFiniteRows if the model would hold NaN or Inf.
        """
        x = self.model.get()
        if gradient.shape != x.shape:
            raise ModelError(f"the model has a gradient of {len(x)} numbers, got {tuple(gradient.shape)}")
        new, velocity = self._step(x, gradient.to(x), self.velocity, frozen=self._frozen)
        check_finite(new)
        return {"vector": new} if velocity is None else {"vector": new, "velocity": velocity}

    def digest(self) -> str:
        return self.model.digest()

    def describe_layers(self) -> dict[str, tuple[int, ...]]:
        return self.model.describe_layers()

    def trained(self) -> dict[str, Tensor]:
        return copy_state_dict(self.model.module)

    def evaluate(self) -> dict[str, float]:
        """Return the metrics on the test data, the score on the validation data, and an attack's success."""
        metrics = {} if self.test is None else evaluate(self.model.module, self.test, task=self.task)
        if self._validation is not None:
            scores = evaluate(self.model.module, self._validation, task=self.task, brief=True)
            metrics["validation"] = scores.get(self.task.score_name, math.nan)
        if self.aim is not None:
            metrics["attack_success"] = evaluate(self.model.module, self.aim, brief=True)["accuracy"]
        return metrics

    def state(self) -> dict[str, Tensor]:
        """Return a copy of the model, "vector", of each "buffer/NAME", and of the momentum, "velocity", if any."""
        arrays = {"vector": self.model.get(), **get_saved_buffers(self.model.module, PREFIX)}
        state = {name: array.clone() for name, array in arrays.items()}
        return state if self.velocity is None else state | {"velocity": self.velocity.clone()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a state that `state` returned. Buffers that it lacks stay.

        Raises ModelError if it is of another model.
        """
        buffers = get_saved_buffers(self.model.module, PREFIX) if any(name.startswith(PREFIX) for name in state) else {}
        for name, array in state.items():
            expected = buffers.get(name, self.model.get()).shape
            if name == "velocity":
                expected = Size([count_velocity_numbers(self._step, len(self.model))])
            if array.shape != expected:
                raise ModelError(f"the {name} has {array.numel()} numbers, the model {expected.numel()}")
        self.model.set(state["vector"], finite=True)
        for name in buffers.keys() & state.keys():
            buffers[name].copy_(state[name])
        self.velocity = None if (velocity := state.get("velocity")) is None else velocity.to(self.model.get().device)
