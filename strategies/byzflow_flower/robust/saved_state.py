"""What `Robust` stores with `save_state` and in a checkpoint, besides the model and the wrapped strategy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from byzflow.aggregation import state as memory
from byzflow.aggregation.kept_checkpoints import make_notes
from byzflow.aggregation.round_runner import check_trusted
from byzflow.aggregation.server_loss import check_server_loss
from byzflow.aggregation.suspects import STATE_KEY as EVIDENCE_KEY
from byzflow.errors import ByzflowError
from byzflow.registry.auto import STORED_KEY as AUTO_KEY
from byzflow.registry.auto import list_server_state
from byzflow.verdicts.rounds import name_node
from byzflow_flower.audit import reputation
from byzflow_flower.robust.differences import STATE_KEY as READING_KEY

if TYPE_CHECKING:
    from byzflow_flower.robust.strategy import Robust


def make_checkpoint_notes(robust: Robust) -> dict[str, Any]:
    """Return the notes of a kept checkpoint: the suspects with their history, and the audit's file."""
    names = []
    if robust.audit and robust.audit[-1].suspects:
        names = [name_node(node, robust._trail.names.get(node)) for node in robust.audit[-1].suspects]
    history = robust._trail.suspect_history
    if history is not None and robust.audit:
        history.max_excluded = robust._make_node_check().count_spare_nodes()
    return make_notes(names, robust._trail.file, history)


def collect_run_state(robust: Robust) -> dict[str, Any]:
    """Return the state that a resumed run needs besides the model."""
    return {"nodes": robust._round_nodes.get_state(), "memory": collect_state(robust)}


def collect_state(robust: Robust) -> dict[str, Any]:
    """Return the states of the aggregator and the reader, the reputations, the evidence and the rule of "auto"."""
    evidence = memory.ByNode(robust._round_aggregator.evidence)
    state = {**robust.state, **robust._trail.reputation.as_state(), EVIDENCE_KEY: evidence}
    if robust.rule.auto_rule:
        state[AUTO_KEY] = robust.rule.auto_rule
    return state | robust._round_aggregator.reader.get_state()


def restore_run_state(robust: Robust, state: Mapping[str, Any]) -> None:
    robust._round_nodes.set_state(state["nodes"])
    restore_state(robust, state["memory"], robust._checkpoint)


def restore_state(robust: Robust, saved: Mapping[str, Any], file: object) -> None:
    """Restore the result of `collect_state`. `file` only names its source in an error.

    With "auto", the saved rule replaces the advised one. Raises ByzflowError for the state of another aggregator.
    """
    keys_of_robust = (*reputation.STATE_KEYS, EVIDENCE_KEY, AUTO_KEY, READING_KEY)
    state = {name: value for name, value in saved.items() if name not in keys_of_robust}
    if robust.rule.auto_rule and saved.get(AUTO_KEY, robust.rule.auto_rule) != robust.rule.auto_rule:
        robust._set_rule(robust.rule.resume_rule(str(saved[AUTO_KEY])))
        check_server_loss(robust.operator, robust._round_aggregator.server_loss)
        check_trusted(robust.operator, robust._round_aggregator.trusted)
    if AUTO_KEY in saved:  # any aggregator may follow "auto"
        for name in list_server_state() - robust.operator.accepts:
            state.pop(name, None)
    unknown = state.keys() - robust.operator.accepts
    if unknown:
        raise ByzflowError(f"{file} holds {', '.join(sorted(unknown))}, which {robust.operator} does not remember")
    robust.state = state
    robust._round_aggregator.reader.set_state(saved)
    robust._trail.reputation = reputation.Reputation.of_state(saved)
    robust._round_aggregator.evidence = saved.get(EVIDENCE_KEY, {})
