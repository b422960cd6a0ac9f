"""The benchmark of gossip runs from end to end on a few nodes."""

import asyncio

import pytest

from benchmarks.speed.gossip import ours, table


@pytest.mark.medium
def test_it_runs() -> None:
    results = {"mixing": asyncio.run(ours(40, 30)), "digits": asyncio.run(ours(20, 0))}
    for result in results.values():
        assert result["messages"] > 0
    assert "| mixing |" in table(results)
