"""An aggregator for byzflow that remembers each client."""

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

import byzflow
from byzflow.gram import Gram
from byzflow.parameters import faults, param


@dataclass(frozen=True)
class MidpointStateful(byzflow.Mixing):
    """Average all but the f clients that were farthest from the others in recent rounds."""

    name: ClassVar[str] = "byzflow_midpoint_stateful"
    shift_invariant: ClassVar[bool] = True
    distance = byzflow.sender_state()  # a number for each client, 0 at first; checkpoints hold it
    f: int = faults()
    memory: float = param("share of a client's distance that remains after a round", 0.5, ge=0, lt=1)

    def weights(self, gram: Gram, state: Any) -> Tensor:
        """Return the weights (n,) of the updates, and update the state."""
        state.distance = self.memory * state.distance + gram.squared_distances.median(dim=1).values.sqrt()
        return gram.mean_of(state.distance.argsort()[: gram.n - self.f].tolist())


@byzflow.hookimpl
def byzflow_aggregators() -> list[type[byzflow.Operator]]:
    """Return the aggregators of this module."""
    return [MidpointStateful]
