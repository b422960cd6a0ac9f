"""The server's loss after a step, for aggregators such as `loss_selection`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from byzflow.aggregation.validation.server_loss import check_server_loss
from byzflow.aggregation.validation_loss import ValidationLoss
from byzflow.errors import FederationError, SpecError
from byzflow.federation.nodes import LearnerNode
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.members import Member
from byzflow.operators import Operator
from byzflow.peers.network.messages import NodeId


@dataclass(frozen=True)
class StepLoss:
    """A function from an aggregate (d,) to the server's loss of the model after this step."""

    server_loss: Callable[[Tensor], Any]
    server: Any
    members: Mapping[NodeId, Member]
    updates: bool

    def __call__(self, step: Tensor) -> Any:
        return self.server_loss(self.find_model_holder().preview_step(step, self.updates))

    def find_model_holder(self) -> LearnerNode:
        """Return the server, or else an honest node in this process: in a star, all have the same model.

        Raises FederationError if none of them is a `LearnerNode`.
        """
        honest = (member.node for member in self.members.values() if member.is_present and not member.byzantine)
        for node in (self.server, *honest):
            if isinstance(node, LearnerNode):
                return node
        raise FederationError(
            "server_loss needs the model, and no honest node is a LearnerNode in this process: pass "
            "server=LearnerNode(model, data), with the settings of the nodes"
        )


def make_step_loss(
    operator: Operator, server_loss: Any, server: Any, members: Mapping[NodeId, Member], run: Run
) -> StepLoss | None:
    """Return the function for an aggregator that needs it, else None. Raises a ByzflowError for invalid settings."""
    if operator.needs_server_loss and run.centre is None:
        raise SpecError(f"{operator} needs a loss of the server, and this graph has no server: use a star")
    example = "lambda vector: learner.loss(x, y, at=vector)"
    if server_loss is not None and run.centre is None:
        raise SpecError("server_loss needs a server, and this graph has none: remove it, or use a star")
    if isinstance(server_loss, ValidationLoss):
        raise SpecError(
            f"a federation's server_loss gets flat vectors, which ValidationLoss cannot load: use {example}"
        )
    check_server_loss(operator, server_loss, example)
    if server_loss is None:
        return None
    step_loss = StepLoss(server_loss, server, members, run.exchange == "updates")
    step_loss.find_model_holder()
    return step_loss
