"""For `byzflow rewind --without`: the nodes of a site, the round from which it counts, and the files that hold it."""

from __future__ import annotations

import glob
import math
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from byzflow.aggregation.state import as_checkpoint_error, load_state
from byzflow.checkpoints.global_model import GLOBAL_MODEL_FILE
from byzflow.checkpoints.run_folder import NOTES, list_kept_rounds
from byzflow.common.text.name_lists import join_names
from byzflow.errors import SpecError, sanitize_line
from byzflow.federation.runtime.checkpoint import DATA_DIGEST
from byzflow.verdicts.identities import MAX_LISTED_SITES, list_spellings
from byzflow.verdicts.suspect_history import SuspectHistory


def select_nodes(history: SuspectHistory, query: str) -> list[str]:
    """Return the node ids of a site. Raises SpecError for an unknown one.

    A client that restarts gets a new id. So nodes at other times with the same name or self-reported id count too.
    """
    members = history.members
    node_id = query.removeprefix("node ").removeprefix("node-")
    nodes = [node for node, member in members.items() if query == member.name or node == node_id]
    if query and not nodes:
        nodes = [node for node, member in members.items() if query in list_spellings(member.reported_id)]
    if not nodes:
        names = join_names(dict.fromkeys(member.name for member in members.values()), MAX_LISTED_SITES)
        step = f"pass one of {names}" if names else "restore the audit file of this older run, or pass --round N"
        raise SpecError(sanitize_line(f"--without {query!r} is no site that the checkpoint records: {step}", 1000))
    own = members[nodes[0]]
    for node, member in members.items():
        is_namesake = member.name == own.name or (own.reported_id and member.reported_id == own.reported_id)
        overlaps = member.first_round <= own.last_round and own.first_round <= member.last_round
        if is_namesake and not overlaps and node not in nodes:
            nodes.append(node)
    return nodes


class Footprint:
    """What the folder of a checkpoint holds of these nodes. A round without a record counts as if it had used them.

    `counted_round` is the first round whose model or state has anything of them: 0 for the schema, None for no round.
    From `first_round` on, the checkpoints name them.
    """

    def __init__(self, checkpoint: Path, history: SuspectHistory, nodes: Collection[str]) -> None:
        self._checkpoint = checkpoint
        saved = load_state(checkpoint)
        members = [history.members[node] for node in nodes if node in history.members]
        reasons = {}
        with as_checkpoint_error(checkpoint):
            self._notes = dict(saved.get(NOTES, {}))
            last_round = max([int(saved["rounds"]), *list_kept_rounds(checkpoint)])
            if _has_inferred_scales(saved.get("settings", {})) and set(nodes).difference(history.outside_schema):
                reasons[0] = "its column summaries have set the model's schema and scales, before round 1"
        if history.last_round < last_round:
            reasons[history.last_round + 1] = f"no readable checkpoint records round {history.last_round + 1}"
        if last_round and history.members_since != 1:
            reasons[1] = "the checkpoint does not record who took part in the first rounds"
        for member in members:
            if member.counted_round is not None:
                reasons[member.counted_round] = f"it first counted in round {member.counted_round}"
        self.counted_round = min(reasons, default=None)
        self.reason = reasons[min(reasons)] if reasons else "none of its updates counted, so no rollback is needed"
        self.first_round = min([*reasons, *(member.first_round for member in members)], default=math.inf)

    def list_files(self) -> list[Path]:
        """Return the files with their updates or effects, or with records such as their scores and errors."""
        if self.first_round == math.inf:
            return []
        checkpoint = self._checkpoint
        files = sorted(checkpoint.parent.glob(f"{checkpoint.name}*"))
        files += [file for number, file in list_kept_rounds(checkpoint).items() if number >= self.first_round]
        outputs = [self._notes.get("rounds_file")]
        if self.counted_round is not None:
            outputs += [checkpoint.with_name(GLOBAL_MODEL_FILE), self._notes.get("model_file")]
        for file in map(Path, filter(None, outputs)):
            files += [file, file.with_suffix(".html")]  # as `byzflow report` names its page
            files += sorted(file.parent.glob(f"{glob.escape(file.stem)}-abandoned-*{file.suffix}"))
        return [file for file in files if file.is_file()]


def _has_inferred_scales(settings: Mapping[str, Any]) -> bool:
    """Return whether the inputs of a federation's model are scaled by the sites' data. Each setting is a `repr`."""
    name = settings.get("data.name", "")
    has_files = bool(name) and ":" not in name and name != repr(settings.get(DATA_DIGEST))
    return settings.get("data.standardize") == "True" or (has_files and settings.get("data.description") == "None")
