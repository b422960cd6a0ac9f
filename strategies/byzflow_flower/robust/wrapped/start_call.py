"""The arguments of a call of a strategy's `start`, also where its own `start` takes them as `*args` or `**kwargs`."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import Parameter
from typing import Any

from flwr.serverapp.strategy import Strategy

from byzflow.common.type_hints import read_signature

FLOWER_NAMES = tuple(read_signature(Strategy.start).parameters)[1:]
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
START_TIMEOUT: ContextVar[float | None] = ContextVar("byzflow_start_timeout", default=None)


class StartCall:
    """One call of `kind.start`. `args` and `kwargs` repeat it. Raises TypeError for a call that does not fit.

    Values in `*args` have Flower's names if the parameters before them do.
    """

    def __init__(self, kind: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        own = read_signature(kind.start)
        own.bind(None, *args, **kwargs)
        self.args = list(args)
        self.kwargs = dict(kwargs)
        parameters = list(own.parameters.values())[1:]
        self._defaults = {entry.name: entry.default for entry in parameters if entry.default is not Parameter.empty}
        names = tuple(entry.name for entry in parameters if entry.kind in POSITIONAL)
        if names == FLOWER_NAMES[: len(names)]:
            names = FLOWER_NAMES
        self._positional_names = names[: len(args)]

    def get_argument(self, name: str) -> Any:
        """Return the value of an argument, or its default; None if the call does not tell it."""
        if name in self._positional_names:
            return self.args[self._positional_names.index(name)]
        return self.kwargs.get(name, self._defaults.get(name))

    def set_argument(self, name: str, value: Any) -> None:
        if name in self._positional_names:
            self.args[self._positional_names.index(name)] = value
        else:
            self.kwargs[name] = value

    @contextmanager
    def share_timeout(self) -> Iterator[None]:
        """Show the call's timeout to byzflow's grids. A loop that pushes and pulls messages does not pass it on."""
        token = START_TIMEOUT.set(self.get_argument("timeout"))
        try:
            yield
        finally:
            START_TIMEOUT.reset(token)
