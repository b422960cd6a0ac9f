"""The class that pickles of the removed `validated_mean` name. `aggregation/upgrade/` converts specs and states."""

from logging import getLogger
from typing import Any

from byzflow_aggregators.auto.vetted_mean import VettedMean


class ValidatedMean:
    """Becomes a `VettedMean` while it is unpickled."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        successor = VettedMean(**{name: state[name] for name in ("f", "own_arrays") if name in state})
        getLogger("byzflow").warning("a stored validated_mean continues as %s", successor)
        vars(self).update(vars(successor))
        self.__class__ = VettedMean  # type: ignore[assignment]
