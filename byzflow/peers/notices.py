"""What a peer cannot measure itself: how long the others plan to train, whether they do, and how they judge it.

A notice is a claim, so it never changes a mix. It only reaches the log and the verdict.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from logging import getLogger
from typing import Any, NamedTuple

import torch
from torch import Tensor

from byzflow.common.text.name_lists import join_names
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import MAX_ROUND, Contract
from byzflow.records.record import RoundRecord
from byzflow.verdicts.rounds import MAX_NAMES, MIN_COMPARED_ROUNDS

log = getLogger("byzflow")
NOTICE = "notice"
PLAN = "plan"
IDLE = "its updates are zero, as with an empty loader or the optimizer of another model"
CHUNK_NUMBERS = 1 << 16  # the comparison usually ends with the first chunk


class Notice(NamedTuple):
    """The sender's own state, and its judgement of the receiver."""

    is_idle: bool = False
    excludes: bool = False
    suspects: bool = False


def check_notice(contract: Contract, value: Any) -> str | None:
    match value:
        case [bool(), bool(), bool()]:
            return None
    return "no notice"


def check_plan(contract: Contract, value: Any) -> str | None:
    return None if type(value) is int and 0 < value < MAX_ROUND else "no number of mixes"


class Notices:
    """The latest notices from and to each peer. Only changes travel, so a healthy run sends none."""

    def __init__(self, id: NodeId, f: int) -> None:
        self.received: dict[NodeId, Notice] = {}
        self.planned_mixes: int | None = None
        self.plans: dict[NodeId, int] = {}
        """The mixes that other peers plan, if they know them."""
        self.sent: dict[NodeId, Notice] = {}
        self._id = id
        self._f = f
        self._idle_rounds = 0

    def warn_of_other_plans(self) -> None:
        plans = self.plans.copy()  # the network's thread may add one
        others = [f"{mixes} at node {node}" for node, mixes in sorted(plans.items()) if mixes != self.planned_mixes]
        if others and self.planned_mixes is not None:
            log.warning(
                f"the peers plan different numbers of mixes ({self.planned_mixes} here, "
                f"{join_names(others, MAX_NAMES)}), and the run ends once more than f={self._f} have finished: give "
                "all the same every_n_steps and max_steps, or the same max_epochs without every_n_steps"
            )

    def state_dict(self) -> dict[str, Any]:
        """Return this peer's own notices. The other peers repeat theirs when they connect."""
        sent = {str(node): notice._asdict() for node, notice in self.sent.items()}
        return {"sent": sent, "idle_rounds": self._idle_rounds}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.sent = {int(node): Notice(**flags) for node, flags in state.get("sent", {}).items()}
        self._idle_rounds = state.get("idle_rounds", 0)

    def update(self, record: RoundRecord, receivers: Iterable[NodeId], has_trained: bool) -> dict[NodeId, Notice]:
        """Return the notices that this round has changed."""
        self._idle_rounds = 0 if has_trained else self._idle_rounds + 1
        is_idle = self._idle_rounds >= MIN_COMPARED_ROUNDS
        changes = {}
        for node in receivers:
            notice = Notice(is_idle, node in record.excluded, node in (record.suspects or ()))
            if notice != self.sent.get(node, Notice()):
                changes[node] = self.sent[node] = notice
        return changes

    def add_findings(self, record: RoundRecord) -> RoundRecord:
        """Return the record with the idle peers, and with this one if more than f others judge it alike."""
        unusual = {node: IDLE for node, notice in self.received.items() if notice.is_idle}
        if self._idle_rounds >= MIN_COMPARED_ROUNDS:
            unusual[self._id] = IDLE
        accusers = sum(notice.suspects for notice in self.received.values())
        excluders = sum(notice.excludes for notice in self.received.values())
        if accusers > self._f:
            evidence = f"{accusers} other peers suspect this peer, and their verdicts say why"
            record = replace(record, suspects={self._id: evidence, **(record.suspects or {})})
        elif excluders > self._f:
            unusual[self._id] = f"{excluders} other peers exclude this peer, and their verdicts say why"
        return replace(record, unusual={**unusual, **record.unusual})


def is_unchanged(parameters: Tensor, loaded: Tensor) -> bool:
    """Return whether a module still has the loaded parameters, which it may hold in half precision."""
    for new, old in zip(torch.split(parameters, CHUNK_NUMBERS), torch.split(loaded, CHUNK_NUMBERS), strict=True):
        is_equal = new == old
        for dtype in (torch.bfloat16, torch.float16):
            is_equal |= new == old.to(dtype)
        if not is_equal.all():
            return False
    return True
