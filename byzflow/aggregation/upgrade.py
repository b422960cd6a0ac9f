"""The functions of `byzflow.upgrade.rules`, until their callers import them from there."""

from byzflow.upgrade.rules import EARLIER_DEFAULTS, RELEASE_KEY, can_follow, describe_change, upgrade_state

__all__ = ["EARLIER_DEFAULTS", "RELEASE_KEY", "can_follow", "describe_change", "upgrade_state"]
