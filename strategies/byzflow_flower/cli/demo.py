"""`byzflow demo`: attack the training of a digit classifier and compare aggregators.

Only click is imported here, so that `byzflow --help` stays fast.
"""

from __future__ import annotations

from pathlib import Path

import click

from byzflow.errors import ByzflowError


@click.command(
    name="demo",
    short_help="Attack a Flower training, with several aggregators.",
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.option("--aggregator", "aggregators", metavar="SPEC", multiple=True, help="Only this aggregator or chain.")
@click.option("--attack", "attacks", metavar="SPEC", multiple=True, help="Only this attack; also none and label_flip.")
@click.option("--f", "f", metavar="N", type=int, default=3, show_default=True, help="Number of malicious clients.")
@click.option("--rounds", metavar="N", type=int, default=25, show_default=True, help="Rounds of training.")
@click.option("--clients", metavar="N", type=int, default=10, show_default=True, help="Number of all clients.")
@click.option("--seed", metavar="N", type=int, default=0, show_default=True, help="Random seed.")
@click.option(
    "--out",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("demo-out"),
    show_default=True,
    help="Folder for the HTML report.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def command(
    aggregators: tuple[str, ...],
    attacks: tuple[str, ...],
    f: int,
    rounds: int,
    clients: int,
    seed: int,
    out: Path,
    as_json: bool,
) -> None:
    """Train a small network on handwritten digits with Flower, under several attacks and with several aggregators.

    Without options, a table compares the advised aggregator, auto, with four others, without an attack and under five.
    Further runs show auto with more malicious clients. --aggregator and --attack choose a column, a row or one
    cell of the table. Both can be given more than once:

    \b
        byzflow demo --aggregator "arc | nnm | trimmed_mean" --attack "ipm(tau=3)" --f 2
    """
    try:
        from byzflow_flower.cli import runs
        from byzflow_flower.cli.report import run_and_report
    except ModuleNotFoundError as error:
        if error.name not in ("flwr", "sklearn"):
            raise
        needed = "pip install 'flwr[simulation]' scikit-learn"
        raise ByzflowError(f"the demo needs {error.name}, which is not installed: {needed}") from None

    plan = runs.Plan(
        attacks=tuple(dict.fromkeys(attacks)) or runs.ATTACKS,
        aggregators=tuple(dict.fromkeys(aggregators)) or runs.AGGREGATORS,
        f=f,
        rounds=rounds,
        clients=clients,
        seed=seed,
        features_default=not aggregators,
    )
    plan.check()
    if not attacks and not aggregators:
        plan = plan.add_limits()
    run_and_report(plan, lambda progress: runs.run_demo(plan, progress), out, as_json)
