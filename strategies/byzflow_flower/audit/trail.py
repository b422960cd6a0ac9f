"""Output of each round's audit: memory, Flower's log, and optionally a file and TensorBoard."""

from __future__ import annotations

from dataclasses import replace
from logging import INFO, WARNING, getLogger
from pathlib import Path
from typing import Any

from byzflow.aggregation.participation import Repeats
from byzflow.errors import ByzflowError
from byzflow_flower.audit import file as audit_file
from byzflow_flower.audit.reputation import Reputation
from byzflow_flower.audit.round_audit import RoundAudit

log = getLogger("flwr").log  # Flower's own logger
SHOWN = 5  # node ids in a warning


class AuditTrail:
    """The audits of a run, and the reputation of each node that follows from them.

    Parameters
    ----------
    exclude_after : number of strikes after which a node is no longer asked; None for never.
    file : path of a file to which each round appends a JSON line, if any.
    tensorboard : folder for TensorBoard's event files, if any.

    Raises
    ------
    ByzflowError : the file cannot be written, or TensorBoard is not installed.
    """

    def __init__(
        self,
        exclude_after: int | None = None,
        file: str | Path | None = None,
        tensorboard: str | Path | None = None,
    ) -> None:
        self.training: list[RoundAudit] = []
        self.evaluation: list[RoundAudit] = []
        self.reputation = Reputation()
        self._repeats = Repeats()
        self._exclude_after = exclude_after
        self._file = None if file is None else audit_file.check(file)
        if self._file is not None:  # with a local SuperLink, relative paths begin where it was first started
            log(INFO, "The audit of each round goes to %s", self._file)
        self._board = None if tensorboard is None else _board(tensorboard)

    @property
    def excluded(self) -> tuple[int, ...]:
        """The nodes that are no longer asked."""
        return self.reputation.excluded(self._exclude_after)

    def train(self, audit: RoundAudit, f: int) -> RoundAudit:
        """Record a round of training with at most f malicious nodes, and return it with suspicions and exclusions."""
        self.reputation = self.reputation.after(audit.weights, audit.distances, audit.rejected, f)
        certain = dict.fromkeys(self.excluded, 1.0)
        audit = replace(audit, suspicion={**self.reputation.suspicion, **certain}, excluded=self.excluded)
        self.training.append(audit)
        first, *others = audit.lines()
        log(WARNING if audit.kept_model and self._repeats.due("kept") else INFO, "aggregate_train: %s", first)
        for line in others:
            log(INFO, "\t> %s", line)
        malformed = sum(each.malformed for each in audit.rejected)
        if malformed > f and self._repeats.due("malformed"):
            log(WARNING, "aggregate_train: %d malformed replies, more than the declared f=%d", malformed, f)
        if audit.votes and self._repeats.due("votes"):
            log(WARNING, "aggregate_train: %s", _missing(audit))
        self._write(audit)
        return audit

    def evaluate(self, audit: RoundAudit) -> RoundAudit:
        """Record a round of evaluation."""
        self.evaluation.append(audit)
        for each in audit.rejected:
            log(INFO, "aggregate_evaluate: node %d rejected: %s", each.node_id, each.reason)
        self._write(audit)
        return audit

    def _write(self, audit: RoundAudit) -> None:
        try:
            if self._file is not None:
                audit_file.append(self._file, audit)
            if self._board is not None:
                for name, value in audit.by_node().items():
                    self._board.add_scalar(f"{audit.step}/{name}", value, audit.server_round)
                self._board.flush()
        except OSError as error:  # a full disk must not end the training
            log(WARNING, "the audit of round %d is not written: %s", audit.server_round, error)


def _missing(audit: RoundAudit) -> str:
    """Return a warning that names the missing clients, the effect on the step, and ways to avoid it."""
    lost = [str(each.node_id) for each in audit.rejected] + [str(node) for node in audit.excluded]
    named = ", ".join(lost[:SHOWN]) + (f" and {len(lost) - SHOWN} more" if len(lost) > SHOWN else "")
    usable = f"only {len(audit.distances)}" if audit.distances else "too few"
    return (
        f"round {audit.server_round}: {usable} replies can be used, so {audit.votes} missing "
        f"clients count as 'no change' and the step is smaller. Missing: {named or 'nodes that left'}. "
        "A longer timeout, more clients a round or a smaller f helps"
    )


def _board(folder: str | Path) -> Any:
    try:
        from torch.utils.tensorboard import SummaryWriter
    except ImportError:
        raise ByzflowError("tensorboard_dir needs TensorBoard: pip install tensorboard") from None
    return SummaryWriter(str(folder))
