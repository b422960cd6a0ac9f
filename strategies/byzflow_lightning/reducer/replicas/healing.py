"""Copy the majority's values to the replicas that differ. No single rank is believed, not even the source."""

import hashlib
import math
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from byzflow_lightning.reducer.gathers import all_gather_rows
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.messages import DTYPES
from byzflow_lightning.reducer.replicas.replica_state import FROZEN, WEIGHTS, ReplicaState, Sections, get_local_tensor
from byzflow_lightning.reducer.replicas.replica_vote import CHUNK_BYTES, Difference, compute_digest, list_minority

MAX_SOURCES = 4
MAX_FLIPPED_SHARE = 1e-3
MAX_FLIPPED_ELEMENTS = 8  # in a replica of any size
# Rounding errors add up between two comparisons. Both bounds are relative to a tensor's largest magnitude.
MAX_ROUNDINGS = 16
MAX_ROUNDING_ERROR = 2.0**-5


class Outcome(IntEnum):
    ROUNDED = 0  # healed, if the healer writes, and no evidence of a fault
    HEALED = 1
    KEPT = 2  # the program has changed the value on this rank, as it seems, or the healer does not write
    FAILED = 3  # no source has sent the majority's bytes


@dataclass
class Rounding:
    """How this rank's values differ from the majority's. A fault flips a few bits, and arithmetic rounds many."""

    elements: int = 0  # of the tensors that differ
    changed: int = 0
    is_exceeded: bool = False

    def add_value(self, own: Any, majority: Any) -> None:
        local = get_local_tensor(own) if isinstance(own, Tensor) and isinstance(majority, Tensor) else None
        if local is None or not local.is_floating_point() or local.shape != majority.shape:
            self.is_exceeded = True
            return
        wide = torch.float64 if local.dtype == torch.float64 else torch.float32
        majority = majority.to(wide)
        gaps = (local.cpu().to(wide) - majority).abs_()
        tolerance = min(MAX_ROUNDINGS * torch.finfo(local.dtype).eps, MAX_ROUNDING_ERROR) * majority.norm(math.inf)
        self.is_exceeded |= not gaps.max() <= tolerance  # also with NaN
        self.elements += gaps.numel()
        self.changed += int(gaps.count_nonzero())

    def explains_differences(self) -> bool:
        return not self.is_exceeded and self.changed > max(MAX_FLIPPED_ELEMENTS, MAX_FLIPPED_SHARE * self.elements)


class Healer:
    """Heals the replicas of one group. The extra memory is a few copies of one tensor on the host.

    Unless it `writes`, it only finds the ranks whose differences are rounding errors.
    """

    def __init__(self, state: ReplicaState, group: dist.ProcessGroup, device: torch.device, writes: bool) -> None:
        self.writes = writes
        self._rounding = Rounding()  # of the present call of `heal`
        self._state, self._group, self._device = state, group, device
        self._source_index = 0

    def heal(self, differences: list[Difference], sections: Sections, only_flips: bool) -> list[dict[int, Outcome]]:
        """Return the outcome of each difference for each rank of its minority. Every rank must call this.

        With `only_flips`, a tensor is kept unless it differs in few elements. So is a frozen weight of a rank whose
        other weights are right: the program may have changed it, such as an average that only rank 0 keeps.
        """
        rank = self._group.rank()
        guarded = set(sections) if only_flips else set() if rank in list_minority(differences, WEIGHTS) else {FROZEN}
        outcomes = [dict.fromkeys(difference.minority, Outcome.FAILED) for difference in differences]
        self._rounding = Rounding()
        for _ in range(MAX_SOURCES):
            pending = [pair for pair in zip(differences, outcomes, strict=True) if Outcome.FAILED in pair[1].values()]
            if not pending:
                break
            own = [
                self._heal_value(difference, sections, by_rank.get(rank) == Outcome.FAILED, guarded)
                for difference, by_rank in pending
            ]
            if self._rounding.explains_differences():
                own = [self._excuse_outcome(pair[0], outcome) for pair, outcome in zip(pending, own, strict=True)]
            table = all_gather_rows(torch.tensor(own, dtype=torch.uint8, device=self._device), self._group).T.tolist()
            for (_, by_rank), claims in zip(pending, table, strict=True):
                for receiver in [other for other, outcome in by_rank.items() if outcome == Outcome.FAILED]:
                    by_rank[receiver] = Outcome(min(claims[receiver], Outcome.FAILED))
            self._source_index += any(Outcome.FAILED in by_rank.values() for by_rank in outcomes)
        return outcomes

    def _excuse_outcome(self, difference: Difference, outcome: Outcome) -> Outcome:
        if not self.writes:
            return Outcome.ROUNDED if outcome == Outcome.KEPT else outcome
        return Outcome.ROUNDED if outcome == Outcome.HEALED and difference.section != FROZEN else outcome

    def _heal_value(self, difference: Difference, sections: Sections, is_receiver: bool, guarded: set[str]) -> Outcome:
        section, name, digest = difference.section, difference.name, difference.digest
        holder, key = sections.get(section, {}).get(name, (None, None))
        own = None if holder is None else holder[key]
        value = self._broadcast_tensor(difference, own, is_receiver) if digest.dtype else _decode_number(digest.data)
        if not is_receiver:
            return Outcome.HEALED
        if value is None:
            return Outcome.FAILED
        if section != FROZEN or not self.writes:
            self._rounding.add_value(own, value)
        elif self._rounding.explains_differences():  # the weights come first, and have shown no fault
            guarded = {FROZEN}
        if not self.writes:
            return Outcome.KEPT
        if holder is None:
            self._state.create_entry(section, name, value if digest.is_cpu else value.to(self._device))
            holder, key = self._state.list_sections({}).get(section, {}).get(name, (None, None))
            return Outcome.KEPT if holder is None else Outcome.HEALED
        if isinstance(own, Tensor) and isinstance(value, Tensor):
            local = get_local_tensor(own)
            if local is None or (local.dtype, local.shape, local.is_cpu) != (value.dtype, value.shape, digest.is_cpu):
                return Outcome.KEPT
            if section in guarded and not _differs_in_few_elements(local, value):
                return Outcome.KEPT
            with torch.inference_mode(local.is_inference()):
                local.copy_(value)
        elif section in guarded or isinstance(own, Tensor) or isinstance(value, Tensor):
            return Outcome.KEPT
        else:
            holder[key] = value
        return Outcome.HEALED if compute_digest(holder[key]) == digest else Outcome.FAILED

    def _broadcast_tensor(self, difference: Difference, own: Any, is_receiver: bool) -> Tensor | None:
        """Return the majority's tensor on a receiver, or None if the source has sent other bytes."""
        digest, source = difference.digest, difference.majority[self._source_index % len(difference.majority)]
        size = math.prod(digest.shape) * DTYPES[digest.dtype].itemsize  # by the word of most ranks
        local = get_local_tensor(own) if source == self._group.rank() else None
        outgoing = None if local is None else view_as_bytes(local)
        received = torch.empty(size if is_receiver else 0, dtype=torch.uint8, device="cpu")
        for start in range(0, size, CHUNK_BYTES):
            chunk = torch.empty(min(CHUNK_BYTES, size - start), dtype=torch.uint8, device=self._device)
            if outgoing is not None:
                chunk.copy_(outgoing[start : start + CHUNK_BYTES])
            dist.broadcast(chunk, dist.get_global_rank(self._group, source), self._group)
            if is_receiver:
                received[start : start + CHUNK_BYTES] = chunk
        if not is_receiver or hashlib.sha256(received.numpy().data).digest() != digest.data:
            return None
        return received.view(DTYPES[digest.dtype]).view(digest.shape)


def _decode_number(data: bytes) -> Any:
    value = msgspec.msgpack.decode(data)
    return tuple(value) if isinstance(value, list) else value


def _differs_in_few_elements(own: Tensor, majority: Tensor) -> bool:
    if own.numel() < 2:
        return False
    changed = (view_as_bytes(own).cpu() != view_as_bytes(majority)).view(own.numel(), -1).any(1)
    return int(changed.count_nonzero()) <= max(1, MAX_FLIPPED_SHARE * own.numel())
