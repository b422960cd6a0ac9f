"""`byzflow advise`: whether a graph withstands Byzantine nodes, and the edges that help."""

from pathlib import Path

import click

from byzflow.cli.stdout import json_option, print_result
from byzflow.common.text.json_text import json_text
from byzflow.errors import SpecError


@click.command(name="advise", short_help="Check the Byzantine tolerance of a gossip topology.")
@click.argument("graph")
@click.option("--nodes", "n", type=click.IntRange(2), help="Number of nodes, for a named graph.")
@click.option("--aggregator", "--rule", help="Aggregator of each node. [default: ios; nnm | trimmed_mean if resampled]")
@click.option("--byzantine", type=click.IntRange(1), default=1, show_default=True, help="Total Byzantine nodes.")
@click.option("--rounds", type=click.IntRange(1), default=100, show_default=True, help="Rounds, for resampled graphs.")
@click.option("--seed", type=int, default=0, show_default=True, help="Seed of a random graph.")
@json_option()
def command(
    graph: str, n: int | None, aggregator: str | None, byzantine: int, rounds: int, seed: int, as_json: bool
) -> None:
    """Check whether a gossip topology tolerates Byzantine nodes: certified, heuristic or broken.

    GRAPH is a name such as k_regular:6, or a file of edges.
    """
    from byzflow.topology.advice import advise
    from byzflow.topology.topology import topology

    source = Path(graph) if Path(graph).is_file() else graph
    if n is None and source is graph:
        raise SpecError(f"there is no file {graph!r}; for the name of a graph, add --nodes N")
    advice = advise(topology(source, n, seed), aggregator, byzantine, rounds)
    print_result(json_text(advice.as_dict(), 2) if as_json else "\n".join(advice.lines()))
