"""The lines of a verdict on the way to a clean model: exclude the suspects, and roll back before their first harm."""

from collections.abc import Sequence

from byzflow.common.text.name_lists import join_names
from byzflow.common.text.terminal import quote_argument
from byzflow.verdicts.rounds import FLOWER, MAX_NAMES, Round
from byzflow.verdicts.suspect_history import SuspectHistory, find_common_clean_round

MAX_INLINE_IDS = 15  # a line of a verdict would cut off a longer list


def describe_recovery(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the steps that the server's owner has taken, as "recovered", and the next one, as "recovery"."""
    texts = {"recovered": _describe_done_steps(rounds), "recovery": _describe_next_step(rounds)}
    return {state: text for state, text in texts.items() if text}


def _describe_done_steps(rounds: Sequence[Round]) -> str:
    sentences = []
    if spans := [f"{round.abandoned[0]} to {round.abandoned[-1]}" for round in rounds if round.abandoned]:
        sentences.append(f"The run was rolled back, and abandoned the earlier rounds {join_names(spans, MAX_NAMES)}.")
    excluded: dict[str, list[int]] = {}
    trusted: dict[str, list[int]] = {}
    for round in rounds:
        for name in round.set_aside:
            if name not in round.unmatched_exclusions:
                excluded.setdefault(name, []).append(round.number)
        for name in round.trusted or ():
            if name in round.participants:
                trusted.setdefault(name, []).append(round.number)
    for title, numbers in ("Excluded", excluded), ("Trusted", trusted):
        if spans := [f"{name} in rounds {own[0]} to {own[-1]}" for name, own in numbers.items()]:
            sentences.append(f"{title}: {join_names(spans, MAX_NAMES)}.")
    if rounds[-1].unmatched_exclusions:
        joined = dict.fromkeys(name for round in rounds if round.set_aside for name in round.joined)
        sentences.append(describe_unmatched_exclusions(rounds[-1].unmatched_exclusions, list(joined)))
    return " ".join(sentences)


def describe_unmatched_exclusions(absent: Sequence[str], joined: Sequence[str]) -> str:
    """Return the warning that excluded ids are not connected, with the new nodes that may be the same sites."""
    text = (
        f"exclude_nodes lists {join_names(absent, MAX_NAMES)}: not connected. Check the id. A SuperNode without a "
        "registered key gets a new id at each start, and then trains again."
    )
    if joined:
        text += f" New: {join_names(joined, MAX_NAMES)}."
    return text


def _describe_next_step(rounds: Sequence[Round]) -> str:
    last = rounds[-1]
    if not (last.kept_folder or last.set_aside):  # other runs keep the lines of their release
        return ""
    history = SuspectHistory.from_rounds(rounds)
    if last.kept_folder:
        return describe_rollback(history, last.kept_folder, last.server)
    if history.list_exclusions() == history.excluded:
        return ""
    return f"Next, to exclude the suspects: start the server again with {_summarize_exclusion(history, last.server)}"


def describe_rollback(history: SuspectHistory, folder: str, server: str) -> str:
    """Return the command that undoes the current suspects' updates; "" if nobody was ever suspect."""
    current = list(history.select_current().values())
    cleared = [suspect for suspect in history.suspects.values() if suspect.is_cleared]
    command = f"byzflow rewind {quote_argument(folder)}"
    if not current:
        if not cleared:
            return ""
        return f"All suspects were cleared. Their updates stay in the model: `{command}` lists the rounds before them."
    clean_round = find_common_clean_round(current)
    if clean_round == history.last_round and not cleared:
        text = "The suspects never had any weight, so the model needs no rollback."
        if history.list_exclusions() == history.excluded:
            return text
        return f"{text} Next, to exclude them: start the server again with {_summarize_exclusion(history, server)}"
    text = "Next, to undo the harm of suspects: stop the server, and run "
    if clean_round is None:
        text += f"`{command}` to choose a round."
    else:
        text += f"`{command} --round {clean_round}`."
    text += f" Then resume from the new folder with {_summarize_exclusion(history, server)}"
    if len({suspect.clean_round for suspect in current}) > 1 and clean_round is not None:
        own_rounds = [f"{suspect.clean_round} for {suspect.name}" for suspect in current]
        text += f" (last clean round: {join_names(own_rounds, MAX_NAMES)})"
    if cleared:
        text += f" (cleared: {join_names([suspect.name for suspect in cleared], MAX_NAMES)})"
    return text


def _summarize_exclusion(history: SuspectHistory, server: str) -> str:
    ids = history.list_exclusions()
    if len(ids) > MAX_INLINE_IDS:
        return f"the {len(ids)} suspect or excluded nodes in exclude_nodes"
    return format_exclusion(ids, server)


def format_exclusion(ids: Sequence[str], server: str) -> str:
    """Return the setting that excludes these nodes."""
    if server == FLOWER:
        return f"exclude_nodes=[{', '.join(ids)}]"
    return "--set " + quote_argument(f"federation.exclude_nodes=[{','.join(ids)}]")
