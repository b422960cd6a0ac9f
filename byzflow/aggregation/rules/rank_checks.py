"""What data-parallel ranks require of an aggregator. `byzflow show` makes the same checks, without Lightning."""

from collections.abc import Collection, Mapping
from typing import Any

from byzflow.engine.declared_state import get_declared_state
from byzflow.errors import SpecError
from byzflow.operators import Operator

WHOLE_GRADIENTS = "{} needs whole gradients, and each rank has only some coordinates: use DDP with trust='gather'"


def check_aggregator(aggregator: Operator) -> None:
    """Raise SpecError for an aggregator that cannot work on flat parts of the ranks' gradients."""
    advice = "use another aggregator, or VirtualWorkers on one device"
    if aggregator.needs_matrices:
        raise SpecError(f"{aggregator} needs whole weight matrices, and ranks exchange flat parts: {advice}")
    if aggregator.needs_server_loss:
        raise SpecError(f"{aggregator} needs a loss of the server, and ranks have no server: {advice}")
    if aggregator.vector_names and aggregator.kind == "rows":
        raise SpecError(f"{aggregator} looks at parameters one by one, and so cannot remember vectors here")


def reads_layers(aggregator: Operator) -> bool:
    return aggregator.kind == "rows" or getattr(aggregator.parts[-1], "by_leaf", False)


def list_undeclared_keys(aggregator: Operator, state: Mapping[str, Any]) -> frozenset[str]:
    return frozenset(state).difference(*(get_declared_state(type(stage)) for stage in aggregator.parts))


def check_fsdp_aggregator(aggregator: Operator, undeclared_keys: Collection[str] = ()) -> None:
    """Raise SpecError for an aggregator that cannot work on one module at a time. A trial finds the keys."""
    if reads_layers(aggregator) and not aggregator.vector_names:
        raise SpecError(f'{aggregator} needs single parameters, and FSDP reduces modules: use "auto"')
    if undeclared_keys:
        state = f"{aggregator} remembers earlier steps in {', '.join(sorted(undeclared_keys))}"
        raise SpecError(f"{state}, and FSDP supports only sender_state and shared_state: use another aggregator")
