"""The lines of a run in Flower's log: only what has changed since the round before. The audit has everything."""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from logging import INFO, WARNING, getLogger
from typing import Any

from byzflow.aggregation.participation import LogBackoff
from byzflow.common.text.name_lists import join_names
from byzflow.errors import sanitize_line
from byzflow.records.reader import Runs
from byzflow.verdicts import costs
from byzflow.verdicts.clipped_sites import RECENT_ROUNDS, list_new_clipped
from byzflow.verdicts.conversion import convert_record, convert_run
from byzflow.verdicts.participants import collect_claims
from byzflow.verdicts.protection import list_new_failures
from byzflow.verdicts.recovery import describe_unmatched_exclusions
from byzflow.verdicts.round_log import LoggedFindings, describe_changes
from byzflow.verdicts.rounds import SILENCES, name_node
from byzflow_flower.audit.names import insert_names
from byzflow_flower.audit.round_audit import CLIENT_ERROR, NO_REPLY, Rejection, RoundAudit

logger = getLogger("flwr")  # Flower's own
MAX_SHOWN_NODES = 5
MAX_REPLY_LINES = 10
FIRST_COST_CHECK = 8  # a round
LASTING_SILENCE = 8  # requests in a row; dropouts by chance are rarely so long


class ChangeLog(LoggedFindings):
    """Logs the changes between audits. `names` is the option `node_names`."""

    def __init__(self) -> None:
        self._repeats = LogBackoff()
        self._reasons: dict[tuple[str, int], str] = {}  # by step and node, if its last reply was rejected
        self._silences: Counter[tuple[str, int]] = Counter()  # by step and node: unanswered requests in a row

    def state_dict(self) -> dict[str, Any]:
        own = {"reasons": dict(self._reasons), "silences": dict(self._silences), "repeats": vars(self._repeats)}
        return super().state_dict() | own

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._reasons = dict(state.get("reasons", {}))
        self._silences = Counter(state.get("silences", {}))
        vars(self._repeats).update(state["repeats"])

    def log_replies(self, audit: RoundAudit, asked: Collection[int], names: Mapping[int, str]) -> None:
        """Log each node that is rejected for a new reason, and each that is accepted again.

        Dropouts are normal. Only the first one is logged, and each that lasts.
        """
        reasons = {rejection.node_id: rejection.reason for rejection in audit.rejected}
        malformed = {rejection.node_id for rejection in audit.rejected if rejection.malformed}
        lines = []
        for node, reason in reasons.items():
            if reason == NO_REPLY:
                is_first = not self._silences
                self._silences[audit.step, node] += 1
                if not is_first and self._silences[audit.step, node] < LASTING_SILENCE:
                    continue
            kind = re.sub(r"\d+", "#", reason)
            if self._reasons.get((audit.step, node)) != kind:
                self._reasons[audit.step, node] = kind
                level = WARNING if node in malformed else INFO
                lines.append((level, f"{name_node(node, names.get(node))} rejected: {reason}"))
        for node in asked:
            if reasons.get(node) != NO_REPLY and (audit.step, node) in self._silences:
                self._silences[audit.step, node] = 0
            if node not in reasons and self._reasons.pop((audit.step, node), None) is not None:
                lines.append((INFO, f"{name_node(node, names.get(node))} is accepted again"))
        if len(lines) > MAX_REPLY_LINES:
            lines[MAX_REPLY_LINES:] = [(INFO, f"the audit has {len(lines) - MAX_REPLY_LINES} more changes")]
        for level, line in lines:
            logger.log(level, "aggregate_%s: round %d: %s", audit.step, audit.server_round, line)

    def list_dropouts(self, rounds: int) -> list[int]:
        """Return the nodes that missed some of a run's `rounds` of training, and whose silence does not last."""
        limit = min(rounds, LASTING_SILENCE)
        return [node for (step, node), count in self._silences.items() if step == "train" and count < limit]

    def log_training(self, before: RoundAudit | None, audit: RoundAudit, f: int, names: Mapping[int, str]) -> None:
        """Log the changes of a round of training besides its replies. `before` is None for the first one."""
        if before is None:
            before = RoundAudit(0, audit.operator, {})
        start = f"aggregate_train: round {audit.server_round}:"
        if audit.operator != before.operator:
            logger.info("%s the aggregator is now %s", start, audit.operator)
        for line in [*_list_node_changes(before, audit), *self._list_lasting_problems(audit, f)]:
            logger.warning("%s %s", start, insert_names(line, names))

    def log_costs(self, audits: Sequence[RoundAudit]) -> None:
        """Log each cost of the latest run once. They are checked at growing intervals, so the time stays linear."""
        if "norms" in audits[-1].basis:
            for line in list_new_clipped(convert_run(Runs(audits[-RECENT_ROUNDS:])[-1]), self._failures):
                logger.warning("aggregate_train: round %d: %s", audits[-1].server_round, sanitize_line(line))
        checks_weights = self._start_weight_check(len(audits))
        checks_costs = len(audits) >= FIRST_COST_CHECK and len(audits).bit_count() == 1
        if not checks_weights and not checks_costs:
            return
        rounds = convert_run(Runs(audits)[-1])
        lines = list(map(sanitize_line, self._list_new_ignored(rounds))) if checks_weights else []
        if checks_costs:
            lines += costs.list_new_costs(rounds, self._failures)
        for line in lines:
            logger.warning("aggregate_train: round %d: %s", rounds[-1].number, line)

    def _list_lasting_problems(self, audit: RoundAudit, f: int) -> list[str]:
        senders = {*audit.weights, *audit.distances}
        suspects = sum(node in (audit.suspects or ()) for node in senders)
        lines = list_new_failures(audit.basis, suspects, len(senders) + len(audit.rejected), self._failures)
        if audit.kept_model and self._repeats.should_log("kept"):
            lines.append(f"model kept, {audit.kept_model}")
        malformed = sum(rejection.malformed for rejection in audit.rejected)
        if malformed > f and self._repeats.should_log("malformed"):
            lines.append(f"{malformed} malformed replies, more than the f={f} that are tolerated")
        if audit.votes and self._repeats.should_log(("votes", audit.basis.get("is_zero"))):
            lines.append(_describe_missing_clients(audit))
        return lines


def _list_node_changes(before: RoundAudit, audit: RoundAudit) -> list[str]:
    earlier = {name_node(node): evidence for node, evidence in (before.suspects or {}).items()}
    suspects = {name_node(node): evidence for node, evidence in (audit.suspects or {}).items()}
    if suspects.keys() - earlier.keys():
        claims = collect_claims([convert_record(audit)])
        for name in suspects.keys() & claims.keys():
            suspects[name] += f". Self-reported: {claims[name]}"
    lines = describe_changes(earlier, suspects, set(map(name_node, audit.departed)))
    for node in audit.excluded:
        if node not in before.excluded:
            lines.append(f"node {node} is excluded after malformed replies")
    is_newly_unmatched = not set(audit.unmatched_exclusions) <= set(before.unmatched_exclusions)
    if is_newly_unmatched:
        absent = [name_node(node) for node in audit.unmatched_exclusions]
        lines.append(describe_unmatched_exclusions(absent, [name_node(node) for node in audit.joined]))
    return lines


def _is_silence(rejection: Rejection) -> bool:
    return rejection.reason.startswith(SILENCES) and not CLIENT_ERROR.match(rejection.reason)


def _describe_missing_clients(audit: RoundAudit) -> str:
    """Return a warning that names the missing clients, the effect on the step, and the remedy for their cause."""
    missing = [entry.node_id for entry in audit.rejected if _is_silence(entry)]
    round = convert_record(audit)
    text = costs.describe_shortage(round)
    if len(audit.rejected) > audit.votes:
        text += f" The rest of these {len(audit.rejected)} clients are omitted."
    if missing:
        text += f" Missing: {join_names([audit.names.get(node, node) for node in missing], MAX_SHOWN_NODES)}."
    has_exclusions = bool(set(audit.set_aside).difference(audit.unmatched_exclusions))
    if has_exclusions and not audit.rejected and not round.lacks_majority:
        return f'{text} The others are excluded, or have left: sample more clients, or use "auto" with a lower f'
    if any(rejection.reason == NO_REPLY for rejection in audit.rejected):
        text += " A longer timeout may help."
    return f"{text} {costs.advise_on_shortage([round])}"
