"""A site's privacy budget, with the history of its accountant in a file.

A new `PrivacyEngine` counts only one round, and `context.state` is lost when a run is resumed. The file outlives both.
It is an SQLite database, so a crash cannot tear it, and two runs at once cannot both spend the rest of the budget.
"""

import sqlite3
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from opacus.accountants import RDPAccountant
from opacus.accountants.analysis import rdp

KEYS = ("accountant-file", "max-epsilon", "delta")
ORDERS = RDPAccountant.DEFAULT_ALPHAS
CREATE_TABLE = "CREATE TABLE IF NOT EXISTS rounds (noise REAL, rate REAL, steps INTEGER)"


class BudgetExceeded(RuntimeError):
    """Raised for training that would cost more than the site's budget."""


@dataclass(frozen=True)
class Budget:
    """The largest epsilon that a site allows for its records, over all rounds of all runs."""

    file: Path
    max_epsilon: float
    delta: float

    @classmethod
    def from_node_config(cls, config: Mapping[str, Any]) -> Budget:
        """Return the budget that the site's operator set. Raises ValueError for a missing or invalid key."""
        if missing := [key for key in KEYS if key not in config]:
            raise ValueError(f"this site's node-config lacks {', '.join(missing)}: set them with --node-config")
        budget = cls(Path(config["accountant-file"]), float(config["max-epsilon"]), float(config["delta"]))
        if not budget.file.is_absolute():  # in another working folder, the site would start from zero
            raise ValueError(f"accountant-file must be an absolute path, got {budget.file}")
        if not (budget.max_epsilon > 0 and 0 < budget.delta < 1):
            raise ValueError(f"max-epsilon must be > 0 and delta in (0, 1), got {budget.max_epsilon}, {budget.delta}")
        return budget

    def spend(self, noise_multiplier: float, sample_rate: float, steps: int) -> float:
        """Write these steps to the file, and return the epsilon of all steps so far.

        Raises BudgetExceeded, and writes nothing, if that would be more than `max_epsilon`.
        """
        with closing(sqlite3.connect(self.file)) as database, database:
            database.execute(CREATE_TABLE)
            database.execute("INSERT INTO rounds VALUES (?, ?, ?)", (noise_multiplier, sample_rate, steps))
            epsilon = self._compute_epsilon(database)
            if not epsilon <= self.max_epsilon:  # also for NaN
                raise BudgetExceeded(f"this round would raise epsilon to {epsilon:.2f}, above {self.max_epsilon:g}")
        return epsilon

    def read_epsilon(self, *planned: tuple[float, float, int]) -> float:
        """Return the epsilon of all steps in the file, or 0 if the site has not trained.

        Each `planned` (noise multiplier, sample rate, steps) is counted too, and is not written.
        """
        with closing(sqlite3.connect(self.file)) as database:
            database.execute(CREATE_TABLE)
            return self._compute_epsilon(database, *planned)

    def _compute_epsilon(self, database: sqlite3.Connection, *planned: tuple[float, float, int]) -> float:
        history = database.execute("SELECT noise, rate, SUM(steps) FROM rounds GROUP BY noise, rate").fetchall()
        history += [(noise, rate, count) for noise, rate, count in planned if count]
        if not history:
            return 0.0
        cost = sum(count * _cost_of_step(noise, rate) for noise, rate, count in history)
        return float(rdp.get_privacy_spent(orders=ORDERS, rdp=cost, delta=self.delta)[0])


@cache  # this takes longer than a round's training
def _cost_of_step(noise_multiplier: float, sample_rate: float) -> Any:
    """Return the Renyi divergences of one step. They add up over steps, as in Opacus's `RDPAccountant`."""
    return rdp.compute_rdp(q=sample_rate, noise_multiplier=noise_multiplier, steps=1, orders=ORDERS)
