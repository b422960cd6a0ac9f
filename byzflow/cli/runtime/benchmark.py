"""`byzflow benchmark`: the accuracy of an aggregator under faults and attacks, next to the bundled baselines."""

from pathlib import Path
from typing import Any

import click

from byzflow.cli.runtime.sweep import add_worker_options
from byzflow.cli.stdout import json_option

FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(name="benchmark", short_help="Measure aggregators under faults and attacks.")
@click.argument("aggregators", nargs=-1)
@click.option(
    "--tasks",
    default="all",
    show_default=True,
    metavar="SET",
    help="The tasks: all, quick, server, gossip, special, literature, backdoors, or a number.",
)
@click.option(
    "--seed", type=click.IntRange(0, 2**31), help="Seed that draws the tasks. [default: that of the bundled baselines]"
)
@click.option("--validation", is_flag=True, help="Give AGGREGATORS 200 validation samples.")
@click.option("--client-loss", is_flag=True, help="With --validation, two honest sites supply the samples.")
@click.option("--without-f", is_flag=True, help="With --validation, AGGREGATORS tolerate any minority of a round.")
@click.option("--attack", "attacks", multiple=True, metavar="ATTACK", help="Also measure this attack.")
@click.option("--database", type=FILE, default="benchmark.db", show_default=True, help="File of finished runs.")
@add_worker_options
@click.option("--again", is_flag=True, help="Repeat finished runs too.")
@click.option("--picture", type=FILE, help="Plot the results into this file.")
@json_option("Print the accuracy of each run, in place of tables.")
def command(**options: Any) -> None:
    """Measure the accuracy of AGGREGATORS with and without attacks, next to the bundled baselines.

    It reports no attack, the worst honest site, ordinary faults, attackers with their own data,
    attackers that know everything, published attacks and one faulty client more than f, beside the unprotected run.
    --tasks backdoors reports success rates for three seeds.

    Without arguments, it prints the bundled baselines. Repeat an interrupted command to resume it. The exit code is 1
    if a run failed.
    """
    from byzflow.cli.runtime.benchmark_work import run_benchmark

    run_benchmark(**options)
