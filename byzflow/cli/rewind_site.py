"""For `byzflow rewind --without`: the nodes of a site, the round from which it counts, and the files that hold it."""

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from byzflow.aggregation.contributions import Sums
from byzflow.aggregation.round.receiver import CONTRIBUTIONS
from byzflow.aggregation.state import ByNode, as_checkpoint_error, read_state_file
from byzflow.checkpoints import global_model, outputs, run_folder
from byzflow.checkpoints.history_file import EARLIER
from byzflow.checkpoints.run_folder import FLOWER_FILE, NOTES, SUSPECT_HISTORY, list_kept_rounds
from byzflow.cli import import_runtime_part
from byzflow.common.files.lookup import is_regular_file
from byzflow.common.text.name_lists import join_names
from byzflow.errors import CheckpointError, SpecError, sanitize_line
from byzflow.verdicts.identities import MAX_LISTED_SITES, list_spellings
from byzflow.verdicts.suspect_history import Member, SuspectHistory


def select_nodes(members: Mapping[str, Member], query: str, last_round: int) -> list[str]:
    """Return the node ids of a site. Raises SpecError for an unknown one.

    A client that restarts gets a new id. So nodes at other times with the same name or self-reported id count too.
    """
    node_id = query.removeprefix("node ").removeprefix("node-")
    nodes = [node for node, member in members.items() if query == member.name or node == node_id]
    if query and not nodes:
        nodes = [node for node, member in members.items() if query in list_spellings(member.reported_id)]
    if not nodes:
        names = join_names(dict.fromkeys(member.name for member in members.values()), MAX_LISTED_SITES)
        step = f"pass one of {names}" if names else "restore the audit file of this older run, or pass --round N"
        later = f"If it joined after round {last_round}, add it to exclude_nodes, and delete the files of later rounds"
        raise SpecError(sanitize_line(f"--without {query!r} is no site that the run records: {step}. {later}", 1000))
    own = members[nodes[0]]
    for node, member in members.items():
        is_namesake = member.name == own.name or (own.reported_id and member.reported_id == own.reported_id)
        overlaps = member.first_round <= own.last_round and own.first_round <= member.last_round
        if is_namesake and not overlaps and node not in nodes:
            nodes.append(node)
    return nodes


class Footprint:
    """What the folder of a checkpoint holds of the nodes with these `names`. A round without a record counts as theirs.

    `saved` is its newest readable checkpoint. `counted_round` is the first round whose model or state has anything of
    them: 0 for the schema, None for no round. `clean_round` is the last saved one before it.
    """

    def __init__(
        self, checkpoint: Path, saved: Mapping[str, Any], history: SuspectHistory, names: Mapping[str, str]
    ) -> None:
        self._checkpoint = checkpoint
        self._names = names
        self._runtime = None if checkpoint.name == FLOWER_FILE else import_runtime_part("rewind")
        self._kept = list_kept_rounds(checkpoint)
        members = [history.members[node] for node in names if node in history.members]
        reasons = {}
        with as_checkpoint_error(checkpoint):
            self._notes = dict(saved.get(NOTES, {}))
            rounds = [int(saved.get("rounds", 0)), *self._kept]
            last_round = max(rounds)
            has_inferred_scales = self._runtime is not None and self._runtime.has_inferred_scales(saved)
            if has_inferred_scales and set(names).difference(history.outside_schema):
                reasons[0] = "its column summaries have set the model's schema and scales, before round 1"
            if saved and (self._runtime or global_model).has_unsaved_model(checkpoint, saved):
                reasons[last_round + 1] = f"no checkpoint records who trained the model file after round {last_round}"
        if history.last_round < last_round:
            reasons[history.last_round + 1] = f"no readable checkpoint records round {history.last_round + 1}"
        if last_round and history.members_since != 1:
            reasons[1] = "the checkpoint does not record who took part in the first rounds"
        for member in members:
            if member.counted_round is not None:
                reasons[member.counted_round] = f"it first counted in round {member.counted_round}"
        self.counted_round = min(reasons, default=None)
        self.reason = reasons[min(reasons)] if reasons else f"no update of it counted in the {last_round} saved rounds"
        self.clean_round = max((number for number in rounds if number < min(reasons, default=math.inf)), default=None)
        self._first_round = min([*reasons, *(member.first_round for member in members)], default=math.inf)
        if self._is_named_in_advance():
            self._first_round = min(self._first_round, 1)

    def _is_named_in_advance(self) -> bool:
        """Return whether the rounds before it joined have a site's name, as the reports of `byzflow node` do."""
        first = self._read_kept(min(self._kept.keys() - {0}, default=0))
        text = first.get("history", "") + _get_memory(first).get(CONTRIBUTIONS, {}).get("labels", "")
        return any(json.dumps(name) in text for name in self._names.values())

    def _read_kept(self, number: int) -> Mapping[str, Any]:
        with suppress(CheckpointError, KeyError):
            return read_state_file(self._kept[number])
        return {}

    def list_files(self) -> list[Path]:
        """Return byzflow's files with their updates or effects, or with records such as their scores and errors."""
        if self._first_round == math.inf:
            return []
        checkpoint = self._checkpoint
        files = []
        for entry in sorted(checkpoint.parent.iterdir()):  # the hidden ones are those of interrupted writes
            if entry.name.removeprefix(".").startswith(checkpoint.name) and entry.suffix != ".lock":
                files += [entry, *sorted(entry.rglob("*"))]
        model = checkpoint.with_name(global_model.GLOBAL_MODEL_FILE)
        others = self._read_kept(0).get(global_model.OTHER_MODELS, {})
        for file, sha256 in global_model.hash_model_files(checkpoint).items():
            if file == model or sha256 not in others:
                files.append(file)
        noted = [Path(self._notes[key]) for key in ("rounds_file", "model_file") if self._notes.get(key)]
        for output in (*outputs.read_outputs(checkpoint), *noted):
            files += outputs.list_written_files(output)
        clean = {file for number, file in self._kept.items() if number < self._first_round}
        if self.counted_round is None:
            clean |= {model, Path(self._notes.get("model_file", ""))}
        return [file for file in files if is_regular_file(file) and file not in clean]

    def erase_records(self, saved: dict[str, Any]) -> bool:
        """Remove their names, scores and errors from a round in which they have not counted yet. See `Erase`.

        All metrics of the rounds so far go too, since a pooled score has theirs in it.
        """
        history = run_folder.read_suspect_history(saved) or SuspectHistory()
        for node in self._names:
            for table in (history.suspects, history.traces, history.members):
                table.pop(node, None)
        saved.setdefault(NOTES, {})[SUSPECT_HISTORY] = history.to_json()
        if saved["rounds"] < self._first_round:
            return False
        saved[NOTES]["suspects"] = ", ".join(suspect.name for suspect in history.select_current().values())
        saved.pop(EARLIER, None)
        memory = _get_memory(saved)
        for key, table in memory.items():
            if isinstance(table, ByNode):
                memory[key] = ByNode({node: entry for node, entry in table.items() if str(node) not in self._names})
        if CONTRIBUTIONS in memory:
            memory[CONTRIBUTIONS] = Sums(memory[CONTRIBUTIONS]).state_dict()  # it names only the clients with a sum
        if self._runtime is None:
            saved["metrics"] = "{}"
        else:
            self._runtime.erase_metrics(saved, self._names.keys())
        return True


def _get_memory(saved: Mapping[str, Any]) -> dict[str, Any]:
    memory: dict[str, Any] = saved.get("kept", saved).get("memory", {})
    return memory
