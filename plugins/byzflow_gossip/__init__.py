"""Aggregators for gossip, which move a node's own model towards those of its neighbours.
MoNNA is in byzflow_aggregators, because it needs no mixing weights."""

# ruff: noqa: F401

from byzflow.hookspecs import hookimpl
from byzflow.operators import Operator
from byzflow_gossip.adaptive_gossip import AdaptiveGossip
from byzflow_gossip.balance import Balance
from byzflow_gossip.bridge import Bridge
from byzflow_gossip.clamped_gossip import ClampedGossip
from byzflow_gossip.clipped_gossip import ClippedGossip
from byzflow_gossip.cs_plus import CSPlus
from byzflow_gossip.gossip import Gossip
from byzflow_gossip.gts import GTS
from byzflow_gossip.ios import IOS
from byzflow_gossip.rtc import RTC
from byzflow_gossip.screened_gossip import ScreenedGossip
from byzflow_gossip.sketchguard import SketchGuard
from byzflow_gossip.ubar import UBAR


@hookimpl
def byzflow_aggregators() -> list[type[Operator]]:
    """Return the operators that this module imports."""
    classes = (value for value in globals().values() if isinstance(value, type))
    return [cls for cls in classes if issubclass(cls, Operator) and cls is not Operator]
