"""An aggregator whose weakness only an attack that sees its state can find."""

from dataclasses import dataclass
from typing import ClassVar

import byzflow
from byzflow.gram import smallest
from byzflow.parameters import faults


@dataclass(frozen=True)
class FirstRoundNormFilter(byzflow.Mixing):
    """Drop the f longest updates in the first call, and none later."""

    name: ClassVar[str] = "careful_once"
    f: int = faults()

    def weights(self, gram, *, calls=0):
        return gram.mean_of(smallest(gram.squared_norms, gram.n if calls else gram.n - self.f))

    def remember(self, step):
        return {"calls": step.extras.get("calls", 0) + 1}
