"""Run each campaign for a share of its full count, and print a table of the violations.

python -m tests.campaigns --share 0.1
"""

import argparse
import asyncio
import json
import logging
import sys
import time
from collections.abc import Callable
from random import Random
from typing import Any

from tests.campaigns import attackers, faults, fuzz, nodes, overload

Campaign = Callable[[int, int], list[str]]
"""Called with the count and the seed; returns the violations."""


def run_worker_faults(count: int, seed: int) -> list[str]:
    """Each fault of a pool's workers, `count` times."""
    records = {name: faults.repeat_fault(name, count, seed) for name in faults.FAULTS}
    return [
        f"{name}: {violation}" for name, record in records.items() for violation in (*record.failures, *record.left)
    ]


def run_parser_fuzzing(count: int, seed: int) -> list[str]:
    """Hostile frames at the parser, whose memory must stay."""
    random = Random(seed)
    fuzz.fuzz_parser(2000, random)  # so that what is loaded once is not counted as growth
    before = fuzz.measure_resident_mb()
    violations = fuzz.fuzz_parser(count, random).faults
    growth = fuzz.measure_resident_mb() - before
    return [*violations, f"memory grew by {growth:.0f} MB"] if growth > fuzz.MAX_GROWTH_MB else violations


def attack_all_surfaces(count: int, seed: int) -> list[str]:
    """An attacker at each surface, `count` times."""
    violations = []
    for name in attackers.SURFACES:
        violations += [f"{name}, {violation}" for violation in attackers.repeat_attack(name, count, seed).violations]
    return violations


def wrap_async_campaign(campaign: Callable[..., Any]) -> Campaign:
    """A campaign that is a coroutine."""
    return lambda count, seed: asyncio.run(campaign(count, seed))


CAMPAIGNS: dict[str, tuple[str, int, Campaign]] = {
    "workers": ("a pool's worker is killed, hangs or loses its link: 7 faults, each", 1000, run_worker_faults),
    "server": (
        "a server is killed and goes on from its checkpoint",
        200,
        wrap_async_campaign(nodes.inject_server_kills),
    ),
    "network": (
        "the network of 5 to 7 nodes breaks and heals",
        500,
        wrap_async_campaign(nodes.inject_network_partitions),
    ),
    "slow": ("a worker is stopped, or its link is slow", 200, wrap_async_campaign(nodes.inject_worker_slowdowns)),
    "disk": (
        "a checkpoint is torn, the disk full, or its writer killed",
        500,
        wrap_async_campaign(nodes.inject_checkpoint_faults),
    ),
    "parser": ("hostile frames at the parser", 10**8, run_parser_fuzzing),
    "peers": (
        "hostile connections, also silent and slow ones, beside an honest peer",
        10**5,
        lambda count, seed: asyncio.run(fuzz.fuzz_server(count, Random(seed))).faults,
    ),
    "identities": (
        "no key, another key, a forged or expired certificate, or a recording",
        5000,
        lambda count, _: asyncio.run(fuzz.try_false_identities(count)).faults,
    ),
    "siege": (
        "strangers hold connections, while peers flood, are silent, or call without end",
        1000,
        lambda count, _: asyncio.run(overload.measure_server_under_attack(10.0, count)).faults,
    ),
    "attackers": ("an attacker lies at 5 surfaces, runs at each", 20, attack_all_surfaces),
}
"""By the name on the command line: the fault, the long count, and the campaign."""


def main(arguments: list[str] | None = None) -> int:
    """Exit code 1 if there was a violation."""
    options = argparse.ArgumentParser(prog="python -m tests.campaigns", description="All campaigns, and one table.")
    options.add_argument("names", nargs="*", metavar="CAMPAIGN", help=f"all by default: {', '.join(CAMPAIGNS)}")
    options.add_argument("--share", type=float, default=0.001, help="of the long counts; at least one of each")
    options.add_argument("--seed", type=int, default=0)
    options.add_argument("--json", action="store_true", help="print a line of JSON for each")
    settings = options.parse_args(arguments)
    logging.disable()  # each refusal is logged
    failed = False
    for name in settings.names or CAMPAIGNS:
        description, full_count, campaign = CAMPAIGNS[name]
        count, began = max(1, round(settings.share * full_count)), time.perf_counter()
        try:
            violations = campaign(count, settings.seed)
        except Exception as error:
            violations = [f"the campaign ended: {error!r}"[:500]]
        seconds = time.perf_counter() - began
        if settings.json:
            row = {
                "what": description,
                "count": count,
                "seed": settings.seed,
                "violations": violations,
                "seconds": round(seconds, 1),
            }
            print(json.dumps(row), flush=True)
        else:
            print(
                f"{description:<82} {count:>9} seed {settings.seed} {len(violations):>3} violations {seconds:>6.0f} s",
                flush=True,
            )
            print("".join(f"    VIOLATION {violation}\n" for violation in violations[:20]), end="", flush=True)
        failed |= bool(violations)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
