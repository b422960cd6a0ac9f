"""The demo's sentences about the aggregator "auto", computed from the results."""

from __future__ import annotations

from byzflow.registry.auto import choose_rule
from byzflow.registry.plugins import AUTO
from byzflow_flower.cli.runs import Cell, Outcome


def describe_default(outcome: Outcome) -> list[str]:
    """Return the lowest accuracy of "auto" under attack, and its accuracy without one; none if a run is lacking."""
    plan = outcome.plan
    attacked = [cell.final for cell in outcome.cells if cell.aggregator == AUTO and cell.attack != "none"]
    if not (plan.features_default and plan.f and attacked) or outcome.attack_free is None:
        return []
    attacks = f"or more under each of the {len(attacked)} attacks" if len(attacked) > 1 else "under attack"
    unattacked = _format_percent(outcome.get_cell("none", AUTO).final)
    return [
        f"{AUTO} selects {choose_rule(AUTO, 'server') or AUTO} and reaches {_format_percent(min(attacked))} {attacks}.",
        f"Without an attack it reaches {unattacked}, and the mean {_format_percent(outcome.attack_free)}.",
    ]


def describe_limits(outcome: Outcome) -> list[str]:
    """Return the rows in which another aggregator beats "auto", and the runs with more malicious clients."""
    plan = outcome.plan
    if not (plan.features_default and plan.f):
        return []
    lines = []
    for attack in plan.attacks:
        default = outcome.get_cell(attack, AUTO)
        best = max((cell for cell in outcome.cells if cell.attack == attack), key=lambda cell: cell.final)
        if best.final > default.final:
            lines.append(_describe_lead(best, default))
    lines = lines or ["No other aggregator in the table does better in any row."]
    for limit, cell in outcome.limits:
        conjunction = "but" if limit.malicious > limit.f else "and"
        setting = f"{limit.malicious} of {plan.clients} malicious {conjunction} f={limit.f}"
        lines.append(f"{setting}: {AUTO} has {_format_percent(cell.final)} under {cell.attack}.")
    return lines


def _describe_lead(best: Cell, default: Cell) -> str:
    row = "Without an attack" if best.attack == "none" else f"Under {best.attack}"
    figures = f"{_format_percent(best.final)} against {_format_percent(default.final)}"
    return f"{row}, {best.aggregator} does better: {figures}."


def _format_percent(share: float) -> str:
    return f"{100 * share:.1f} %"
