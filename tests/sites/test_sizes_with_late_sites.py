"""Declared and claimed sizes in `byzflow node`, with a wrong site and an honest one that is late, dead or slow."""

import asyncio
from typing import Any

import pytest

from byzflow.federation.processes import node_process
from byzflow.federation.processes.process_roles import Server, Worker
from tests.federation.remote_runs import make_deployment_from_settings, make_star_settings, wait_until
from tests.ports import free_port

SIZES = [20, 20, 20, 480, 460]
LARGE_SITE, MALICIOUS_SITE = 3, 4
ROUNDS, JOIN_ROUND = 4, 2


def make_five_site_server(fault: str, monkeypatch: pytest.MonkeyPatch, **sections: Any) -> Server:
    """Return the server of five sites. The wrong one sends the opposite of 100 times its gradient."""
    if fault != "slow":
        monkeypatch.setattr(node_process, "CONNECT_GRACE_S", 0.0)
    federation = {"rounds": ROUNDS, "deadline": 0.02 if fault == "slow" else 300.0, "patience": 300.0}
    sections["aggregation"] = sections.get("aggregation", {}) | {"aggregator": "geometric_median"}
    return Server(
        make_deployment_from_settings(
            make_star_settings(free_port(), 4, 1, federation=federation, attack={"name": "ipm(tau=100)"}, **sections)
        )
    )


def run_and_list_missed_rounds(server: Server, fault: str) -> list[Any]:
    """Return the reports of the rounds that the large honest site has missed."""
    large, run_round = Worker(server.deployment, LARGE_SITE), server._run_round
    post = large.network.post

    async def run_nodes() -> None:
        async def join_and_run_round(number: int, program: Any) -> None:
            if fault == "late" and number == JOIN_ROUND:
                group.create_task(large.run())
                await wait_until(lambda: LARGE_SITE in server.network.lines)
            await run_round(number, program)

        server._run_round = join_and_run_round
        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            for process in (server, *(Worker(server.deployment, node) for node in (0, 1, 2, MALICIOUS_SITE))):
                group.create_task(process.run())
            if fault == "slow":  # none of its updates arrives before the deadline
                large.network.post = lambda to, type, *rest: type == "update" or post(to, type, *rest)
                group.create_task(large.run())

    asyncio.run(run_nodes())
    missed = [report for report in server.history if LARGE_SITE not in report.weights]
    assert len(missed) == (JOIN_ROUND if fault == "late" else ROUNDS)
    return missed


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["dead", "late", "slow"])
def test_the_declared_size_of_a_missing_site_goes_to_no_other(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The wrong site has 46 % of all data, and 88 % of those that arrive."""
    for report in run_and_list_missed_rounds(make_five_site_server(fault, monkeypatch, nodes={"sizes": SIZES}), fault):
        assert report.weights[MALICIOUS_SITE] < 0.02
        assert sum(report.weights.values()) == pytest.approx(1 - (SIZES[LARGE_SITE] - min(SIZES)) / sum(SIZES))


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["dead", "late", "slow"])
def test_a_claimed_size_is_cut_among_the_sites_that_arrive(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    server = make_five_site_server(fault, monkeypatch, aggregation={"sample_weights": True})
    assert len(server.aggregator.sample_weights) == len(SIZES)
    server.aggregator.sample_weights = dict(enumerate(SIZES))
    for report in run_and_list_missed_rounds(server, fault):
        assert report.weights[MALICIOUS_SITE] < 0.02
