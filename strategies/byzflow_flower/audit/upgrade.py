"""Reads the audit trail in a pickled `Robust` of 0.14 or 0.15, which stored the attributes of its parts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from byzflow_flower.audit.trail import AuditTrail


def upgrade_packed_trail(plain: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `state_dict` of the trail in a packed run. What the run lacks has its default."""

    def select_stored(defaults: dict[str, Any], part: str) -> dict[str, Any]:
        values = plain["parts"].get(part, {}).get("values", {})
        stored = {name.lstrip("_").replace(" ", "_"): value for name, value in values.items()}
        return {key: stored.get(key, default) for key, default in defaults.items()}

    defaults = AuditTrail(None, None, None).state_dict()
    changes = select_stored(defaults["changes"], "changes")
    changes["repeats"] = plain["parts"].get("change repeats", {}).get("values", {})
    return select_stored(defaults, "trail") | {
        "changes": changes,
        "reputation": plain["reputation"]["values"],
        "kept_reports": plain["kept reports"],
        "suspect_history": plain["suspect history"],
    }
