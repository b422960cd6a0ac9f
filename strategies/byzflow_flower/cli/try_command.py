"""`byzflow try`: attack a user's own Flower app, with and without a robust aggregator.

Only click is imported here, so that `byzflow --help` stays fast.
"""

import sys
from pathlib import Path

import click

from byzflow.cli.stdout import json_option

GRADIENT_ATTACK = "one_answer"  # needs clients that train a classifier with torch
ATTACKS = ("none", "sign_flip(scale=4)", "alie(z=1.5, negative=false)", GRADIENT_ATTACK, "covert_push")


@click.command(name="try", short_help="Attack your own Flower app, and protect it.")
@click.argument("app", type=click.Path(path_type=Path), default=Path())
@click.option("--attack", "attacks", metavar="SPEC", multiple=True, help="Run only this attack, or none.")
@click.option("--aggregator", "aggregators", metavar="SPEC", multiple=True, help="Run only this aggregator or chain.")
@click.option(
    "--clients", metavar="N", type=click.IntRange(2), default=10, show_default=True, help="Total number of clients."
)
@click.option("--f", "f", metavar="N", type=click.IntRange(1), default=2, show_default=True, help="Malicious clients.")
@click.option("--run-config", metavar="SETTINGS", default="", help='As for flwr run: "num-server-rounds=3".')
@click.option("--metric", metavar="NAME", help="The app's metric to show. Default: its accuracy, or else its loss.")
@click.option("--seed", metavar="N", type=int, default=0, show_default=True, help="Random seed.")
@click.option(
    "--out",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("try-out"),
    show_default=True,
    help="Folder for the HTML report.",
)
@click.option(
    "--jobs", metavar="N", type=click.IntRange(1), help="Parallel runs. [default: 1; with --on, one per core]"
)
@click.option("--on", metavar="URL", help="Workers: process:, cuda:N or ray:. [default: process:]")
@json_option("Print JSON instead of the table.")
def command(
    app: Path,
    attacks: tuple[str, ...],
    aggregators: tuple[str, ...],
    clients: int,
    f: int,
    run_config: str,
    metric: str | None,
    seed: int,
    out: Path,
    as_json: bool,
    jobs: int | None = None,
    on: str | None = None,
) -> None:
    """Attack the Flower app in the folder APP (default: .), with and without protection, and print the edit to make.

    The columns are unprotected, auto, which is `Robust(strategy)`, and the recommended "auto + validation". That one
    uses the app's `server_loss`, or else the loss that its `evaluate_fn` or two of its clients report. With more
    attackers than a fifth, or with --aggregator, auto gets their number as f. Apps of both of Flower's APIs work, but
    none with its own loop.

    Each run starts the app's own ServerApp and ClientApp, without Flower's simulation engine, in a temporary copy of
    the folder. A folder of more than 500 MB is not copied: the app then starts in an empty one. Files with an absolute
    path, such as checkpoints, are written as usual, so take care that the app overwrites nothing you need. With --jobs,
    each parallel run has its own process, and needs the app's full memory.

    If the app already uses `Robust`, the options here replace its own, but its excluded and trusted nodes stay. The
    aggregator loss_selection uses the app's `server_loss`, or else its `evaluate_fn`. The attack one_answer needs
    clients that compute a cross-entropy with torch. For example:

    \b
        byzflow try . --clients 20 --f 4 --attack "ipm(tau=3)" --run-config "num-server-rounds=5"
    """
    if sys.stderr.isatty():
        click.echo(f"Loading the app in {app.absolute()}", err=True)  # which may take long
    if on in (None, "process:") and (jobs or 1) > 1:
        from byzflow.actors.child_process import preload_workers

        preload_workers()
    from byzflow.registry.plugins import AUTO
    from byzflow_flower.cli import try_app
    from byzflow_flower.cli.report import run_and_report
    from byzflow_flower.cli.runs import Plan, choose_workers, list_default_aggregators, list_default_attacks
    from byzflow_flower.digits.settings import VALIDATED

    flower_app = try_app.load_app(app, run_config)
    plan = Plan(
        attacks=tuple(dict.fromkeys(attacks)) or list_default_attacks(ATTACKS),
        aggregators=(
            try_app.PLAIN,
            *(dict.fromkeys(aggregators) or list_default_aggregators((AUTO, VALIDATED))),
        ),
        f=f,
        rounds=0,  # as many as the app runs
        clients=clients,
        seed=seed,
        title=flower_app.name,
        undefended=try_app.PLAIN,
        optional_attacks=() if attacks else (GRADIENT_ATTACK,),
        optional_aggregators=() if aggregators else (VALIDATED,),
    )
    workers = choose_workers(plan, on, jobs)
    run_and_report(plan, lambda progress: try_app.run_trials(flower_app, plan, metric, progress, workers), out, as_json)
