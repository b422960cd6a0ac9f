"""The demo's sentences about the recommended aggregator, computed from the results."""

from byzflow.common.text.name_lists import join_names
from byzflow.registry.plugins import AUTO
from byzflow.verdicts.conversion import convert_run
from byzflow.verdicts.rounds import MAX_NAMES, name_node
from byzflow.verdicts.verdict import Verdict, judge_rounds
from byzflow_flower.cli.runs import ADAPTIVE_ATTACK, BEYOND_F_ATTACK, COVERT_ATTACK, Outcome, Plan
from byzflow_flower.digits.settings import VALIDATED
from byzflow_flower.digits.task import VALIDATION_SAMPLES

MEANINGS = {
    "mean": "the plain average, unprotected",
    "nnm | trimmed_mean": "a classic defence, for comparison",
    "auto": "byzflow's recommended aggregator",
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
    meanings = {name: MEANINGS[name] for name in (*plan.aggregators, *plan.attacks) if name in MEANINGS}
    for name, code in list_code_lines(plan).items():
        meanings[name] = f"{code}, which {explain_column(plan, name)}"
    return meanings


def list_code_lines(plan: Plan) -> dict[str, str]:
    """Return the line of Flower code for each of the demo's own columns; {} for columns that the user has chosen."""
    if not plan.features_default:
        return {}
    lines = {plan.undefended: "FedAvg()", AUTO: f'Robust(FedAvg(), "auto", f={plan.f})'}
    if plan.omits_f:
        lines[AUTO] = "Robust(FedAvg())"
    if plan.f:  # without attackers, that column is the plain mean too
        lines[VALIDATED] = "Robust(FedAvg(), server_loss=...)"
    return {name: lines[name] for name in plan.aggregators if name in lines}


def explain_column(plan: Plan, name: str) -> str:
    if name == VALIDATED:
        return f"tolerates fewer than half, with {VALIDATION_SAMPLES} images"
    if name == AUTO and plan.omits_f:
        return "tolerates a fifth, or more gross faults"
    return f"tolerates {plan.f} of {plan.clients} attackers" if name == AUTO else "is unprotected"


def describe_suspects(outcome: Outcome) -> str:
    """Return the suspects of the run whose verdict the page shows, beside its true attackers; or ""."""
    verdict = judge_demo(outcome)
    if verdict is None:
        return ""
    attack = outcome.audited_cell.attack
    attackers = [] if attack == "none" else map(name_node, range(outcome.plan.f))
    return (
        f"Under {attack}, the last column's server suspects {join_names(verdict.suspects, MAX_NAMES) or 'none'}.\n"
        f"The true attackers: {join_names(attackers, MAX_NAMES) or 'none'}."
    )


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
        lines.append(f"In the last row, {plan.f + 1} clients send {BEYOND_F_ATTACK}, and the code stays the same.")
    for cell in outcome.limits:
        setting = f"{cell.malicious} attackers among {plan.clients} clients"
        lines.append(f"Limit: with {setting}, {cell.aggregator} has {cell.final:.1%} under {cell.attack}.")
    return lines


def judge_demo(outcome: Outcome) -> Verdict | None:
    """Return the verdict of the run whose weights are shown; None for columns that the user has chosen."""
    return judge_rounds(convert_run(outcome.audited_cell.audit)) if outcome.plan.features_default else None
