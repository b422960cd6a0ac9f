"""The demo's sentences about the recommended aggregator, computed from the results."""

from __future__ import annotations

from byzflow.verdicts.verdict import Verdict, judge_rounds
from byzflow_flower.audit.round_audit import convert_run
from byzflow_flower.cli.runs import ADAPTIVE_ATTACK, BEYOND_F_ATTACK, COVERT_ATTACK, Outcome, Plan
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.digits.task import VALIDATION_SAMPLES

MEANINGS = {
    "mean": "the plain average, unprotected",
    "nnm | trimmed_mean": "a classic defence, for comparison",
    "auto": "byzflow, told the number of attackers (f)",
    VALIDATED: "byzflow, with a few clean samples at the server",
    "sign_flip(scale=4)": "attackers reverse and enlarge an update",
    "ipm": "attackers send the reversed average of the honest updates",
    "label_flip": "attackers train on wrong labels",
    ADAPTIVE_ATTACK: "attackers tune their update against the defence",
    COVERT_ATTACK: "attackers keep reversing a few parameters",
    "alie(z=1.5, negative=false)": "attackers hide a bias within the spread of the honest updates",
    "one_answer": "attackers push all predictions to one class",
}


def explain_names(plan: Plan) -> dict[str, str]:
    """Return the meaning of each known column and row."""
    return {name: MEANINGS[name] for name in (*plan.aggregators, *plan.attacks) if name in MEANINGS}


def describe_default(outcome: Outcome) -> list[str]:
    """Return the lowest accuracy of each of the demo's columns, the recommended line of code, and its limit."""
    plan = outcome.plan
    if not (plan.features_default and plan.f):
        return []
    lowest = []
    for name in plan.aggregators:
        accuracy = min(cell.final for cell in outcome.cells if cell.aggregator == name)
        lowest.append(f"{accuracy:.1%} with {name}")
    lines = [f"The lowest accuracy while up to {plan.f} of the clients attack: {', '.join(lowest)}."]
    if outcome.beyond_f:
        lines.append(f"In the last row, {plan.f + 1} clients send {BEYOND_F_ATTACK}, but f stays {plan.f}.")
    if VALIDATED in plan.aggregators:
        code = "Robust(FedAvg(), server_loss=...)"
        lines.append(f"The last column needs no f: it is {code}, with a loss on {VALIDATION_SAMPLES} training images.")
    for cell in outcome.limits:
        setting = f"{cell.malicious} attackers among {plan.clients} clients"
        lines.append(f"Limit: with {setting}, {cell.aggregator} has {cell.final:.1%} under {cell.attack}.")
    return lines


def judge_demo(outcome: Outcome) -> Verdict | None:
    """Return the verdict of the run whose weights are shown; None for columns that the user has chosen."""
    return judge_rounds(convert_run(outcome.audited_cell.audit)) if outcome.plan.features_default else None
