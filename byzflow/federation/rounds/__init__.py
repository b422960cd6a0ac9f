"""One round as a node sees it: its schedule, its clock, its aggregator and its attackers."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow.federation.rounds.schedule import Rounds as Rounds

__all__, __getattr__, __dir__ = exports(__name__, {"schedule": "Rounds"})
