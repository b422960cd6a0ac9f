"""`byzflow demo`: attack the training of a digit classifier and compare aggregators.

Only click is imported here, so that `byzflow --help` stays fast.
"""

import shutil
import sys
from pathlib import Path

import click

from byzflow.cli.stdout import json_option
from byzflow.common.text.terminal import quote_argument
from byzflow.errors import ByzflowError


@click.command(name="demo", short_help="Attack a Flower training, with several aggregators.")
@click.option("--aggregator", "aggregators", metavar="SPEC", multiple=True, help="Run only this aggregator or chain.")
@click.option("--attack", "attacks", metavar="SPEC", multiple=True, help="Run only this attack, label_flip, or none.")
@click.option("--f", "f", metavar="N", type=int, default=3, show_default=True, help="Number of malicious clients.")
@click.option("--rounds", metavar="N", type=int, default=25, show_default=True, help="Rounds of training.")
@click.option("--clients", metavar="N", type=int, default=10, show_default=True, help="Total number of clients.")
@click.option("--seed", metavar="N", type=int, default=0, show_default=True, help="Random seed.")
@click.option(
    "--out",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("demo-out"),
    show_default=True,
    help="Folder for the HTML report.",
)
@click.option("--jobs", metavar="N", type=click.IntRange(1), help="Parallel runs. [default: one per available core]")
@click.option("--on", metavar="URL", help="Workers: process:, cuda:N or ray:. [default: process:]")
@json_option("Print JSON instead of the table.")
def command(
    aggregators: tuple[str, ...],
    attacks: tuple[str, ...],
    f: int,
    rounds: int,
    clients: int,
    seed: int,
    out: Path,
    as_json: bool,
    jobs: int | None = None,
    on: str | None = None,
) -> None:
    """Train a small network on handwritten digits with Flower, under several attacks and with several aggregators.

    A table compares FedAvg with Robust, without and with validation data. The last column is given no f, and the last
    row has one attacker more than --f. The page in --out adds the curves, a verdict, and a run in which the attackers
    are no minority. --aggregator and --attack choose columns and rows, and can be repeated:

    \b
        byzflow demo --aggregator "arc | nnm | trimmed_mean" --attack "ipm(tau=3)" --f 2
    """
    from byzflow.actors.child_process import preload_workers
    from byzflow.common.system import count_processors

    is_whole_table = not attacks and not aggregators
    if is_whole_table and on in (None, "process:") and (jobs or count_processors()) > 1:
        preload_workers()
    try:
        from byzflow_flower.cli import runs
        from byzflow_flower.cli.report import run_and_report
        from byzflow_flower.cli.table import print_demo
    except ModuleNotFoundError as error:
        if error.name not in ("flwr", "sklearn"):
            raise
        needed = "pip install 'flwr[simulation]' scikit-learn"
        raise ByzflowError(f"the demo needs {error.name}, which is not installed: {needed}") from None

    plan = runs.Plan(
        attacks=tuple(dict.fromkeys(attacks)) or runs.list_default_attacks(runs.ATTACKS),
        aggregators=tuple(dict.fromkeys(aggregators)) or runs.list_default_aggregators(),
        f=f,
        rounds=rounds,
        clients=clients,
        seed=seed,
        features_default=not aggregators,
        has_limit=is_whole_table and f > 0,
    )
    plan.check()
    if on is None and jobs is None:
        jobs = runs.count_demo_jobs(plan)
    workers = runs.choose_workers(plan, on, jobs)
    run_and_report(plan, lambda progress: runs.run_demo(plan, progress, workers), out, as_json, print_demo)
    if not as_json:
        _print_next_commands()


def _print_next_commands() -> None:
    program = "byzflow"
    if shutil.which(program) is None:  # `make demo` does not activate its environment
        program = f"{quote_argument(sys.executable)} -m byzflow"
    click.echo("\nNext, create a Flower app, and attack it with and without protection:")
    click.echo(f"{program} new flower-app my-app")
    click.echo(f"{program} try my-app")
