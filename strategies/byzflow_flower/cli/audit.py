"""`byzflow audit`: show the clients of a Flower run, or the faulty ranks of a training, from an `audit_file`.

Only click is imported here, so that `byzflow --help` stays fast.
"""

import json
import os
from pathlib import Path

import click

from byzflow.common.text.terminal import quote_argument
from byzflow.errors import ByzflowError


@click.command(name="audit", short_help="Show suspect Flower clients, or faulty ranks.")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--run", "number", metavar="N", type=int, help="Number of the Flower run in the file. Default: the last.")
@click.option("--plot", metavar="FILE", type=click.Path(path_type=Path), help="Save a picture of a Flower run.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def command(file: Path, number: int | None, plot: Path | None, as_json: bool) -> None:
    """Show the suspect participants in FILE, a Flower audit_file or Lightning's faults.jsonl.

    For a Flower run, it shows the weight of each node and its finding in the verdict. The suspects come first. Below
    the table, it lists the nodes that are excluded after the last round, with the reason.

    The column share is a node's average weight: 1 is an equal share. The column distance is its average distance from
    the result: 1 is the median. The last numbers count its replies that were aggregated, malformed or missing.

    For the faults.jsonl of RobustDDP, RobustReducer or RankWatch, it shows each faulty rank with its host, its device,
    the evidence and the next step.
    """
    from byzflow.cli.fault_table import print_faults
    from byzflow.records.round_audit import RoundAudit
    from byzflow.verdicts.files import RunFile
    from byzflow_flower.audit import table as audit_table

    if file.name == "faults.jsonl" and not os.path.lexists(file):
        raise ByzflowError(f"{file} was not found: check the path; a run without faults leaves no such file")
    run = RunFile(file)
    run.read_all()
    if run.faults:
        if number is not None or plot is not None:
            raise ByzflowError(f"{file} holds faults of ranks, and --run and --plot need a Flower run: remove them")
        print_faults(run, as_json)
        return
    num_runs = len(run.runs)
    if number is not None and not 1 <= number <= num_runs:
        raise ByzflowError(f"{file} holds {num_runs} runs: --run must be 1 to {num_runs}, got {number}")
    run.run_index = (number or num_runs) - 1
    verdict = run.judge()
    if verdict is None:
        raise ByzflowError(f"{file} holds no round of training in this run")
    rounds = [audit for audit in run.records if isinstance(audit, RoundAudit) and audit.step == "train"]
    if len(rounds) < len(run.rounds):
        command = f"byzflow report {quote_argument(str(file))}"
        raise ByzflowError(
            f"{file} holds the rounds of a federation or a RobustServer, not a Flower audit: use {command}"
        )
    rounds = audit_table.join_nodes(rounds, run.rounds)
    nodes = audit_table.summarize_nodes(rounds, verdict)
    if not nodes:
        raise ByzflowError(f"{file} names no node in this run")
    if plot is not None:
        if not plot.suffix:
            raise ByzflowError(f"--plot {plot}: missing suffix for the format, such as {plot}.png")
        from byzflow_flower.audit.plot import save_audit_plot

        save_audit_plot(rounds, nodes, plot)
    if as_json:
        summary = audit_table.summarize_run(rounds, nodes) | {"verdict": verdict.as_dict()}
        click.echo(json.dumps(summary, indent=2, allow_nan=False))
    else:
        audit_table.print_audit(rounds, nodes, num_runs, plot)
        click.echo(verdict)
