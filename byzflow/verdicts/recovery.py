"""The lines of a verdict on the way to a clean model: set a suspect aside, and go back before its first harm."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from byzflow.common.name_lists import join_names
from byzflow.verdicts.rounds import FLOWER, MIN_COMPARED_ROUNDS, Round

MAX_NAMES = 5


def describe_recovery(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the steps that the server's owner has taken, as "recovered", and the next one, as "recovery"."""
    texts = {"recovered": _describe_done_steps(rounds), "recovery": _describe_next_step(rounds)}
    return {state: text for state, text in texts.items() if text}


def _describe_done_steps(rounds: Sequence[Round]) -> str:
    sentences = []
    if spans := [f"{round.abandoned[0]} to {round.abandoned[-1]}" for round in rounds if round.abandoned]:
        sentences.append(f"The run went back, and abandoned the earlier rounds {join_names(spans, MAX_NAMES)}.")
    numbers: dict[str, list[int]] = {}
    for round in rounds:
        for name in round.set_aside:
            numbers.setdefault(name, []).append(round.number)
    if spans := [f"{name} in rounds {own[0]} to {own[-1]}" for name, own in numbers.items()]:
        sentences.append(f"Set aside: {join_names(spans, MAX_NAMES)}.")
    return " ".join(sentences)


def _describe_next_step(rounds: Sequence[Round]) -> str:
    last, suspects = rounds[-1], _find_suspects(rounds)
    if not suspects or not (last.kept_folder or last.set_aside):  # other runs keep the lines of their release
        return ""
    if not last.kept_folder:
        is_done = suspects.keys() <= set(last.set_aside)
        return "" if is_done else f"Next, to set suspects aside: start the server again with {format_exclusion(rounds)}"
    command = f"byzflow rewind {shlex.quote(last.kept_folder)}"
    if (clean := find_clean_round(rounds)) is not None:
        command += f" --round {clean}"
    return (
        f"Next, to undo the harm of suspects: stop the server, and run `{command}`. "
        f"Then resume from the new folder with {format_exclusion(rounds)}"
    )


def _find_suspects(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the id of each participant that was suspect at some time, by its name."""
    return {name: _get_node_id(name, round.node_ids) for round in rounds for name in round.suspects or ()}


def _get_node_id(name: str, node_ids: Mapping[str, str]) -> str:
    return node_ids.get(name, name.removeprefix("node "))


def format_exclusion(rounds: Sequence[Round]) -> str:
    """Return the setting that sets the suspects aside, with those that are aside already; "" without any."""
    last = rounds[-1]
    aside = [_get_node_id(name, last.node_ids) for name in last.set_aside]
    ids = list(dict.fromkeys([*aside, *_find_suspects(rounds).values()]))
    if not ids:
        return ""
    if last.server == FLOWER:
        return f"exclude_nodes=[{', '.join(ids)}]"
    return f'--set "federation.exclude_nodes=[{",".join(ids)}]"'


def find_clean_round(rounds: Sequence[Round]) -> int | None:
    """Return the last round before any suspect began to stand out; None if that was before these rounds.

    Evidence needs some rounds to grow. So the rounds in which a suspect was unusual count too, and one more.
    """
    starts = []
    for name in _find_suspects(rounds):
        first = next(index for index, round in enumerate(rounds) if name in (round.suspects or ()))
        own = [round for round in rounds[:first] if name in round.participants]
        start = len(own)
        while start and name in own[start - 1].unusual:
            start -= 1
        start = min(start - 1, len(own) - MIN_COMPARED_ROUNDS)
        if start < 0 and rounds[0].number > 1:
            return None
        starts.append(own[start].number if start >= 0 else 1)
    return min(starts) - 1 if starts else None
