"""Gives the rounds and verdicts of earlier releases the facts that a verdict reads today."""

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from byzflow.upgrade.states import Converter, State
from byzflow.verdicts.participants import FILTER, SIZE
from byzflow.verdicts.protection import WRONG
from byzflow.verdicts.rounds import Round

# The words and values of stored files, which stay if today's are reworded.
WRONG_LOSS = "server_loss does not behave like a loss"
FILTERED = "dropped its update, which may be poisoned or come from unusual data"
LARGE_SITE = "Its size may explain that"


def upgrade_round(round: Round) -> Round:
    """Return a round from a report or an audit of any release, with today's basis."""
    if not round.basis and (round.validation or "").startswith(WRONG_LOSS):  # 0.7 had only this warning
        return replace(round, basis={"doubt": WRONG})
    if set(round.weights.values()) == {0} and round.lacks_majority:  # only this shows an idle round of 0.8
        return replace(round, basis={**round.basis, "is_zero": True})
    return round


def upgrade_entry(entry: Mapping[str, Any]) -> State:
    """Return the fields of a verdict's entry. Up to 0.12, only its texts had its causes."""
    if entry.get("causes") is not None:
        return dict(entry)
    causes = []
    if FILTERED in entry.get("reason", ""):
        causes.append(FILTER)
    if LARGE_SITE in entry.get("assessment", ""):
        causes.append(SIZE)
    return {**entry, "causes": tuple(causes)}


def _convert_round(instance: Round, state: State) -> State:
    """Up to 0.12, only the reason of an exclusion showed that a filter had dropped the update."""
    if "filtered" not in state:
        state["filtered"] = [name for name, reason in state.get("exclusions", {}).items() if FILTERED in reason]
    stored = {field.name: state[field.name] for field in fields(instance) if field.name in state}
    return state | {"basis": upgrade_round(type(instance)(**stored)).basis}


CONVERTERS: dict[str, Converter] = {
    "byzflow.verdicts.participants.Entry": lambda instance, state: upgrade_entry(state),
    "byzflow.verdicts.rounds.Round": _convert_round,
}
