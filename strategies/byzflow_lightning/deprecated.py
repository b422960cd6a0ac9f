"""Names of the reducer in earlier releases, and classes of their pickles."""

from __future__ import annotations

from typing import Any

from byzflow.common.deprecation import warn_of_attribute

OLD_REDUCER_PARTS = ("aggregator", "operator", "_auto", "audit", "record", "_record", "_guard")


class WrappedLoader:
    """The wrapper that versions up to 0.4 left in a user's CombinedLoader. Only pickles create it."""

    loader: Any

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "loader":
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __iter__(self) -> Any:
        return iter(self.loader)

    def __len__(self) -> int:
        return len(self.loader)


def convert_reducer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return today's state of a reducer that a version up to 0.7 has pickled with its live parts."""
    rule = vars(state["_rule"]) if "_rule" in state else state | {"auto": state.get("_auto")}
    record = state.get("_record", state.get("record"))
    parts = {
        "auto": None if rule["auto"] is None else rule["auto"].__getstate__(),
        "aggregator": rule.get("aggregator", rule.get("operator")),
        "replay_every": getattr(state.get("_replay_log"), "every", None),
        "record": {} if record is None else vars(record),
        "audit": vars(state["audit"]),
    }
    if "monitor" in state:  # since version 0.2
        parts["exclude_ranks"] = state["monitor"].list_excluded_ranks()
        parts["loaded"] = state["_deferred"].checkpoint.get_loaded_state()
    settings = {name: value for name, value in state.items() if name not in OLD_REDUCER_PARTS}
    return {"_should_audit": state.get("_audits", True), **settings, "byzflow.parts": parts}


class RobustReducer:
    """Old attributes of `byzflow_lightning.RobustReducer`."""

    has_usable_gradient: bool

    @property
    def sound(self) -> bool:
        return self.has_usable_gradient

    @sound.setter
    def sound(self, value: bool) -> None:
        self.has_usable_gradient = value

    @property
    def operator(self) -> Any:
        return warn_of_attribute(self, "operator", "aggregator").aggregator

    @property
    def times_left_out(self) -> dict[int, int]:
        return dict(warn_of_attribute(self, "times_left_out", "record.rejected").record.rejected)

    @property
    def times_skipped(self) -> int:
        return int(warn_of_attribute(self, "times_skipped", "record.skipped").record.skipped)
