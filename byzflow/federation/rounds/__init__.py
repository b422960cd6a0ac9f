"""One round as a node sees it: its schedule, its clock, its aggregator and its attackers."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow.federation.rounds.schedule import Rounds as Rounds

__all__, __getattr__, __dir__ = export_lazily(__name__, {"schedule": "Rounds"})
