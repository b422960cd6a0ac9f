"""The metrics that a sweep stores of a run: few of each evaluated round, and all of the last one.

AUC, recalls and the metrics of sites in each round would take more time and space than the training.
"""

from __future__ import annotations

from byzflow.config.build import run_rounds
from byzflow.config.config import Config
from byzflow.experiments.store import MetricValue
from byzflow.federation.federation import Federation


async def record_rounds(federation: Federation, config: Config) -> list[MetricValue]:
    """Run all rounds of a started federation, and return the metrics to store."""
    values, last = list[MetricValue](), config.federation.rounds
    federation.observer.brief = last > 1
    async for report in run_rounds(federation, config):
        values += [(report.round + 1, name, value) for name, value in report.all_metrics().items()]
        federation.observer.brief = report.round + 2 < last
    return values
