"""A site that trains the model "linear"; see `byzflow.learning.linear_solver`."""

from typing import Any

from torch import Tensor, nn

from byzflow.federation.nodes import LearnerNode
from byzflow.learning.linear_solver import compute_ridge


class LinearNode(LearnerNode):
    """Sends the gradient on its whole table. The ridge term is that of scikit-learn's defaults, shared by all sites."""

    def __init__(self, module: nn.Module, data: tuple[Tensor, Tensor], *, num_sites: int, **settings: Any) -> None:
        super().__init__(module, data, **settings)
        self._table, self._outputs = data, len([*module.parameters()][-1])
        self._ridge = compute_ridge(self._outputs, num_sites)

    def honest_gradient_for_next_batch(self) -> Tensor:
        """Return the gradient (d,) of the loss summed over all rows, and of this site's share of the ridge term."""
        penalty = self._ridge * self.learner.model.get()
        penalty[-self._outputs :] = 0  # the intercepts
        return len(self._table[1]) * self.learner.gradient(*self._table) + penalty
