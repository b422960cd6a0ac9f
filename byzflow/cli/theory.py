"""`byzflow theory`: show the proven bounds of aggregators."""

from typing import Any

import click

from byzflow.cli.stdout import json_option, print_result
from byzflow.common.text.json_text import json_text

LEGEND = """breakdown: the share of Byzantine updates up to which the result is bounded
kappa: the result's squared distance to the honest mean, in honest variances
with nnm: kappa behind nnm; lambda: the distance, in honest diameters"""


@click.command(name="theory", short_help="Show proven bounds of aggregators, and find f.")
@click.argument("aggregators", nargs=-1)
@click.option("--n", type=click.IntRange(1), required=True, help="Number of participants.")
@click.option("--f", type=click.IntRange(0), help="Byzantine participants in a round.")
@click.option("--byzantine", type=click.IntRange(0), help="Total Byzantine participants, with --sample.")
@click.option("--sample", type=click.IntRange(1), help="Participants sampled per round.")
@click.option("--rounds", type=click.IntRange(1), default=100, show_default=True, help="Rounds, with --sample.")
@click.option("--d", type=click.IntRange(1), help="Number of coordinates. [default: bounds for any number]")
@json_option()
def command(
    aggregators: tuple[str, ...],
    n: int,
    f: int | None,
    byzantine: int | None,
    sample: int | None,
    rounds: int,
    d: int | None,
    as_json: bool,
) -> None:
    """Show the proven robustness bounds of AGGREGATORS (default: all) for f Byzantine participants out of n.

    For client sampling, pass --byzantine and --sample instead of --f to compute the f that each round needs.
    """
    if f is None:
        if byzantine is None or sample is None:
            raise click.UsageError("give --f, or --byzantine and --sample")
        _print_sampled_f(aggregators, n, byzantine, sample, rounds, as_json)
        return
    if byzantine is not None or sample is not None:
        raise click.UsageError("give --f, or --byzantine and --sample, not both")
    from rich.table import Table

    from byzflow.aggregation.theory import theory
    from byzflow.common.text.console import Console
    from byzflow.registry.auto import choose_policy, replace_auto
    from byzflow.registry.catalogue import list_simple_aggregators

    aggregators = aggregators or tuple(list_simple_aggregators())
    aggregators = tuple(replace_auto(name, choose_policy(name, "server"), f) for name in aggregators)
    bounds = [(theory(aggregator, n, f, d), theory(f"nnm | {aggregator}", n, f, d)) for aggregator in aggregators]
    if as_json:
        print_result(json_text([alone.as_dict() | {"behind_nnm": mixed.as_dict()} for alone, mixed in bounds], 2))
        return
    limit = (
        f"no aggregator has kappa below {f / (n - 2 * f):.3g}"
        if 2 * f < n
        else "no aggregator withstands half of the participants or more"
    )
    table = Table(
        title=f"n = {n}, f = {f}; {limit}", title_justify="left", box=None, header_style="bold", padding=(0, 2, 0, 0)
    )
    table.add_column("aggregator", style="cyan", overflow="fold", min_width=18)
    for heading in ("valid", "breakdown", "kappa <=", "with nnm", "lambda <="):
        table.add_column(heading, no_wrap=True, justify="right", min_width=len(heading))
    for aggregator, (alone, mixed) in zip(aggregators, bounds, strict=True):
        numbers = (alone.breakdown, alone.kappa_upper, mixed.kappa_upper, alone.lambda_upper)
        table.add_row(aggregator, "yes" if alone.valid else "[red]no[/]", *map(_format_number, numbers))
    console = Console(markup=True)
    console.print(table)
    console.print()
    notes: dict[str, list[str]] = {}
    for aggregator, (alone, _) in zip(aggregators, bounds, strict=True):
        notes.setdefault(alone.note, []).append(aggregator)
    for note, names in notes.items():
        if note:
            console.print(f"[cyan]{', '.join(names)}[/]: {note}", highlight=False)
    console.print(f"\n{LEGEND}", highlight=False)


def _format_number(value: Any) -> str:
    return "-" if value is None else f"{value:.3g}"


def _print_sampled_f(
    aggregators: tuple[str, ...], n: int, byzantine: int, sample: int, rounds: int, as_json: bool
) -> None:
    """Print the f of a round that draws a sample, and whether each aggregator withstands it."""
    from byzflow.aggregation.participation import RISK, compute_sample_f, find_min_sample_size
    from byzflow.registry.spec import parse_aggregator

    f = compute_sample_f(n, byzantine, sample, rounds)
    verdicts = []
    for aggregator in aggregators or ("auto",):
        needed = find_min_sample_size(
            lambda f, aggregator=aggregator: parse_aggregator(aggregator, f), n, byzantine, rounds
        )
        valid = 2 * f < sample and parse_aggregator(aggregator, f).min_senders <= sample
        verdicts.append({"aggregator": aggregator, "valid": valid, "smallest_sample": needed})
    if as_json:
        print_result(json_text({"f": f, "risk": RISK, "aggregators": verdicts}, 2))
        return
    click.echo(f"{byzantine} of {n} are Byzantine and each of {rounds} rounds draws {sample}: a round needs f = {f}")
    click.echo(f"(the chance that any round draws more is {RISK:.0%} at most)")
    for verdict in verdicts:
        if verdict["valid"]:
            click.echo(f"{verdict['aggregator']}: withstands it")
        elif verdict["smallest_sample"] is None:
            click.echo(f"{verdict['aggregator']}: no sample is enough; fewer Byzantine participants are needed")
        else:
            click.echo(f"{verdict['aggregator']}: does not withstand it; draw {verdict['smallest_sample']} or more")
