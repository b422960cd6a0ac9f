"""The demo's sentences about the recommended aggregator, computed from the results."""

from __future__ import annotations

from byzflow.verdicts.verdict import Verdict, judge_rounds
from byzflow_flower.audit.round_audit import convert_run
from byzflow_flower.cli.runs import Outcome
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.digits.task import VALIDATION_SAMPLES


def describe_default(outcome: Outcome) -> list[str]:
    """Return the lowest accuracy of each of the demo's columns, the recommended line of code, and its limit."""
    plan = outcome.plan
    if not (plan.features_default and plan.f):
        return []
    lowest = []
    for name in plan.aggregators:
        accuracy = min(cell.final for cell in outcome.cells if cell.aggregator == name)
        lowest.append(f"{accuracy:.1%} with {name}")
    lines = [f"An attacker chooses the worst row: {', '.join(lowest)}."]
    if VALIDATED in plan.aggregators:
        code = f'Robust(FedAvg(), "auto", f={plan.f}, server_loss=...)'
        lines.append(f"The last column is {code}, with a loss on {VALIDATION_SAMPLES} training images.")
    for cell in outcome.limits:
        setting = f"{plan.f + 1} attackers but f={plan.f}"
        lines.append(f"Limit: with {setting}, {cell.aggregator} has {cell.final:.1%} under {cell.attack}.")
    return lines


def judge_demo(outcome: Outcome) -> Verdict | None:
    """Return the verdict of the run whose weights are shown; None for columns that the user has chosen."""
    return judge_rounds(convert_run(outcome.audited_cell.audit)) if outcome.plan.features_default else None
