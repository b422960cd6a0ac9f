"""A short configured run in which two of six nodes attack."""

import asyncio

import msgspec

from byzflow.config.build import build_federation, run_rounds
from byzflow.config.config import Config


def train_under_attack(name, aggregator="mean", rounds=2, graph="star", **sections):
    """Return the reports of a run in which nodes 4 and 5 attack."""
    tables = {
        "federation": {"rounds": rounds},
        "nodes": {"count": 6, "byzantine": 2},
        "model": {"name": "softmax"},
        "attack": {"name": name},
        "aggregation": {"aggregator": aggregator},
    }
    config = msgspec.convert(tables | {key: tables.get(key, {}) | table for key, table in sections.items()}, Config)

    async def collect_reports():
        async with build_federation(config, graph) as federation:
            return [report async for report in run_rounds(federation, config)]

    return asyncio.run(collect_reports())
