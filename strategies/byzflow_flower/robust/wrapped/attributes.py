"""The attributes of a wrapped strategy, which an app reaches through `Robust` in both of Flower's APIs."""

from __future__ import annotations

from typing import Any


class ForwardedAttributes:
    """Reads and sets the attributes of `self.strategy` that the wrapper lacks. Set `strategy` last in `__init__`."""

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the wrapped strategy, so that an app can use its own attributes and methods."""
        if name.startswith("__") or "strategy" not in self.__dict__:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return self._get_wrapped_attribute(name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute. If only the wrapped strategy has it, set it there."""
        inner = self.__dict__.get("strategy")
        is_own = inner is None or name in self.__dict__ or hasattr(type(self), name) or not hasattr(inner, name)
        object.__setattr__(self if is_own else inner, name, value)

    def _get_wrapped_attribute(self, name: str) -> Any:
        raise NotImplementedError
