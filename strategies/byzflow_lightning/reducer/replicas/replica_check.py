"""Compare the replicas of a model, name a rank whose copy differs, and heal it from the majority.

Healthy replicas are equal bit by bit. A `checksum` shows whether they still are. Only if not, `replica_vote` finds the
ranks and values that differ, and `healing` copies them.

Comparisons are counted in backward passes, and made at their end. All ranks get there together, whereas a faulty rank
may skip the step of its optimizer. The gradients are equal by then, so a healed rank makes the same step as the others.
"""

import hashlib
import secrets
from collections.abc import Callable, Collection
from dataclasses import dataclass
from logging import getLogger
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.aggregation.participation import LogBackoff
from byzflow.common import torch_internals
from byzflow.common.text.name_lists import join_names
from byzflow.errors import sanitize_line
from byzflow_lightning.internals import unwrap_fabric_module
from byzflow_lightning.reducer import rendezvous
from byzflow_lightning.reducer.exchange.replica import find_ddp_modules
from byzflow_lightning.reducer.faults.fault_log import CHECK_DEVICE, MAX_TEXT_CHARS, FaultLog
from byzflow_lightning.reducer.fsdp import find_fsdp_modules, get_compute_device, get_device_mesh
from byzflow_lightning.reducer.gathers import all_gather_rows
from byzflow_lightning.reducer.messages import exchange_messages
from byzflow_lightning.reducer.replicas.checksum import compute_checksum
from byzflow_lightning.reducer.replicas.healing import Healer, Outcome
from byzflow_lightning.reducer.replicas.replica_state import (
    FROZEN,
    WEIGHTS,
    ReplicaState,
    Sections,
    describe_section,
    get_local_tensor,
    is_known_section,
)
from byzflow_lightning.reducer.replicas.replica_vote import (
    Difference,
    Digests,
    compute_digests,
    count_votes,
    encode_number,
    list_minority,
)
from byzflow_lightning.reducer.step_audit import MAX_LISTED_RANKS

log = getLogger("byzflow_lightning")
COMPARE_EVERY = 20
REPLACE_DEVICE = "replace the device; if your program changes this rank on purpose, set compare_every=None"
Finding = tuple[int, str, bool]  # a global rank, the evidence, and whether it was healed


@dataclass
class Copies:
    """Parameters, and the ranks that hold copies of them."""

    parameters: dict[str, Tensor]
    device: torch.device
    """The device on which the ranks exchange messages."""
    replica_group: dist.ProcessGroup
    shard_group: dist.ProcessGroup | None = None
    """With hybrid sharding, the ranks that hold the other parts of this rank's replica."""


class ReplicaCheck:
    """Compares the replicas of one model in every `every`-th backward pass. Without `heal`, it changes nothing.

    Where no majority of the replicas is equal, the program lets them differ, or too many are faulty. Then one line
    says so, and that section of the state is never looked at again. If it is the weights, no section is.

    Attributes
    ----------
    suspects : global rank -> its last difference. It is the same on every rank.
    state : the `ReplicaState` of this rank.
    """

    def __init__(self, copies: Copies, fault_log: FaultLog, every: int, heal: bool) -> None:
        """Every rank must call this."""
        self._copies, self._fault_log, self._every = copies, fault_log, every
        self.suspects: dict[int, str] = {}
        self.state = ReplicaState(copies.parameters)
        self._healer = Healer(self.state, copies.replica_group, copies.device, writes=heal)
        ranks = torch.tensor(dist.get_process_group_ranks(copies.replica_group), device=copies.device)
        self._ranks: list[int] = self._gather_over_shards(ranks).flatten().tolist()
        nonces = all_gather_rows(torch.tensor([secrets.randbits(62)], device=copies.device), copies.replica_group)
        nonce = int(self._gather_over_shards(nonces.flatten()).flatten()[0])
        self._key = f"byzflow/replicas/{nonce}"  # in a store that may outlive a restart of the ranks
        self._passes = self._calls = 0  # calls of `compare` since the last pass
        self._rejection_backoff = LogBackoff()
        self._private: set[str] = set()  # sections
        self._unshared: set[tuple[str, str]] = set()
        self._unhealed: list[int] = []  # ranks of the group that differ, if nothing is healed
        self._has_logged = self._has_ended = False
        self._notice = ""  # the last one within the training, with its step

    def end_backward(self, rejected: Collection[int] = (), list_state: Callable[[], dict[str, Any]] = dict) -> None:
        """Compare if it is time, or in the 1st, 2nd, 4th ... rejection of a rank. Every rank must call this.

        `list_state` returns further values that are equal on healthy replicas.
        """
        self._passes, self._calls, self._has_ended = self._passes + 1, 0, False
        is_urgent = [self._rejection_backoff.should_log(rank) for rank in rejected]
        if any(is_urgent) or self._passes % self._every == 0:
            self._compare_now(list_state())
        elif self._passes == 2:  # the optimizer is known, and a first call only takes the checksum
            self.state.note_common_averages(self._copies.device)

    def compare(self, state: dict[str, Any] | None = None, *, ends_training: bool = False) -> bool:
        """Compare between two steps, if all ranks call this within `rendezvous.TIMEOUT_S`, and not for a signal.

        After a training has ended, programs change the weights of rank 0 alone. So only flipped bits are healed then.
        Returns whether the replicas were compared.
        """
        if not dist.is_initialized() or rendezvous.is_in_signal_handler():
            return False
        self._calls += 1
        if have_all_come := rendezvous.wait_for_ranks(f"{self._key}/{self._passes}/{self._calls}", len(self._ranks)):
            self._compare_now(state or {})
            self._update_verdict(state or {})
        elif dist.get_rank() == min(self._ranks):
            reason = f"not all ranks came within {rendezvous.TIMEOUT_S:g} s"
            log.warning("the replicas were not compared: %s; let every rank call compare_replicas, or save", reason)
        self._has_ended |= ends_training
        return have_all_come

    def _list_compared_sections(self, reducer_state: dict[str, Any]) -> Sections:
        sections = {} if WEIGHTS in self._private else self.state.list_sections(reducer_state)
        return {section: entries for section, entries in sections.items() if section not in self._private}

    def _compare_now(self, reducer_state: dict[str, Any]) -> None:
        checksum = self._compute_checksum(self._list_compared_sections(reducer_state), self._unshared)
        table = all_gather_rows(checksum, self._copies.replica_group)
        if self._unhealed:
            table = table[[rank for rank in range(len(table)) if rank not in self._unhealed]]
        if not self._has_differences(table):
            if FROZEN not in self._private and not self._calls:  # between two steps, rank 0 may have broadcast its own
                self.state.note_common_averages(self._copies.device)
            return
        self.state.share_trained_names(
            lambda own: all_gather_rows(own.to(self._copies.device), self._copies.replica_group)
        )
        messages = [self._examine_replicas(self._list_compared_sections(reducer_state))]
        if (shards := self._copies.shard_group) is not None:
            schema, f = tuple[list[Finding], str], (shards.size() - 1) // 2
            messages = list(filter(None, exchange_messages(messages[0], schema, f, shards, self._copies.device)))
        findings = {finding[0]: finding for findings, _ in messages for finding in findings}
        for rank in sorted(findings.keys() & self._ranks):
            self._report_finding(*findings[rank])
        notice = next((notice for _, notice in messages if notice), "")
        if not notice:
            return
        line = f"step {self._fault_log.step}: {sanitize_line(notice, MAX_TEXT_CHARS)}"
        if not self._has_logged and dist.get_rank() == min(self._ranks):
            log.warning("%s", line)
        self._has_logged = True
        if not self._has_ended:
            self._notice = line
            self._fault_log.training.replica_differences[self._key] = line

    def _update_verdict(self, reducer_state: dict[str, Any]) -> None:
        """Tell the verdict whether the sections that are no longer compared still differ."""
        if not self._notice:
            return
        sections = self.state.list_sections(reducer_state)
        private = {section: entries for section, entries in sections.items() if section in self._private}
        table = all_gather_rows(self._compute_checksum(private), self._copies.replica_group)
        self._fault_log.training.replica_differences[self._key] = self._notice if self._has_differences(table) else ""

    def _has_differences(self, checksums: Tensor) -> bool:
        return bool(self._gather_over_shards((checksums != checksums[0]).any().to(torch.uint8)[None]).any())

    def _gather_over_shards(self, local: Tensor) -> Tensor:
        return local if self._copies.shard_group is None else all_gather_rows(local, self._copies.shard_group)

    def _compute_checksum(self, sections: Sections, ignored: Collection[tuple[str, str]] = ()) -> Tensor:
        tensors, numbers = [], hashlib.sha256()
        for section in filter(is_known_section, sections):
            for name, (holder, key) in sections[section].items():
                if (section, name) in ignored:
                    continue
                if not isinstance(value := holder[key], Tensor):
                    numbers.update(name.encode() + encode_number(value))
                elif (local := get_local_tensor(value)) is not None:
                    tensors.append(local)
        tensors.append(torch.frombuffer(bytearray(numbers.digest()), dtype=torch.uint8))
        return compute_checksum(tensors, self._copies.device)

    def _examine_replicas(self, sections: Sections) -> tuple[list[Finding], str]:
        """Heal and return the differences of each rank, and a notice if some state is no longer compared."""
        group, notice = self._copies.replica_group, ""
        n, global_ranks = group.size(), dist.get_process_group_ranks(group)
        replicas = exchange_messages(compute_digests(sections), Digests, (n - 1) // 2, group, self._copies.device)
        vote = count_votes([digests or {} for digests in replicas], self._private)
        self._private |= vote.split.keys()
        self._unshared = vote.unshared
        for section, name in list(vote.split.items())[:1]:
            ranks = join_names(global_ranks, MAX_LISTED_RANKS)
            notice = (
                f"ranks {ranks} differ in {describe_section(section)} ({name}), and no majority is equal: this is not "
                "repaired, and no longer compared; unless your program lets them differ, resume from a checkpoint"
            )
        differences = vote.differences
        if not self._healer.writes:
            for difference in differences:
                difference.minority = [rank for rank in difference.minority if rank not in self._unhealed]
            differences = [difference for difference in differences if difference.minority]
            self._unhealed = sorted({*self._unhealed, *list_minority(differences)})[: n - 1]
        outcomes = self._healer.heal(differences, sections, only_flips=self._has_ended)
        worst: dict[int, Outcome] = {}
        for difference, by_rank in zip(differences, outcomes, strict=True):
            is_own = self._healer.writes and (difference.section == FROZEN or self._has_ended)
            if is_own and (kept := [rank for rank in by_rank if by_rank[rank] == Outcome.KEPT]):
                self._private |= {FROZEN} & {difference.section}
                difference.minority = [rank for rank in difference.minority if rank not in kept]
                where = f"{describe_section(difference.section)} ({difference.name})"
                reason = "more than a flipped bit, so this counts as the program's change, and stays"
                notice = notice or f"rank {global_ranks[kept[0]]} differs from the majority in {where}: {reason}"
            worst |= {rank: max(by_rank[rank], worst.get(rank, Outcome.ROUNDED)) for rank in difference.minority}
        findings = [
            (global_ranks[rank], _describe_differences(differences, rank, n), outcome == Outcome.HEALED)
            for rank, outcome in worst.items()
            if outcome != Outcome.ROUNDED
        ]
        return findings, notice

    def _report_finding(self, rank: int, evidence: str, is_healed: bool) -> None:
        if not is_healed:
            evidence += "; repair failed" if self._healer.writes else ""
            advice = "test or replace the device, and resume from an earlier checkpoint"
        else:
            self._rejection_backoff = LogBackoff()
            evidence += "; repaired from the majority"
            advice = REPLACE_DEVICE if rank in self.suspects else CHECK_DEVICE
        self.suspects[rank] = sanitize_line(evidence, MAX_TEXT_CHARS)
        self._fault_log.report(rank, "replica", evidence, advice)


def _describe_differences(differences: list[Difference], rank: int, n: int) -> str:
    own = [difference for difference in differences if rank in difference.minority]
    parts = []
    for section in dict.fromkeys(difference.section for difference in own):
        names = (difference.name for difference in own if difference.section == section)
        parts.append(f"{describe_section(section)} ({join_names(names, 1)})")
    agreeing = min(len(difference.majority) for difference in own)
    return f"differs from {agreeing} of {n} replicas in {', '.join(parts)}"


def create_replica_checks(
    model: nn.Module, fault_log: FaultLog, every: int | None = COMPARE_EVERY, heal: bool = True
) -> list[ReplicaCheck]:
    """Return a check for each DDP within a model, or one for a model that FSDP shards. Every rank must call this.

    There is none if `every` is None, nor where no two ranks hold the same weights. For FSDP, a line then says so.
    """
    if every is None:
        return []
    model = unwrap_fabric_module(model)
    copies = _find_sharded_copies(model)
    if copies is None:
        copies = []
        for ddp, module in find_ddp_modules(model):
            parameters = _list_shared_parameters(module, ddp.parameters_to_ignore)
            copies.append(Copies(parameters, next(ddp.parameters()).device, ddp.process_group))
    elif not copies and dist.get_rank() == 0:
        hint = "hybrid sharding with 3 replicas or more keeps copies to compare"
        log.warning("FSDP keeps one copy of each weight, so a flipped bit or wrong step there is not found: %s", hint)
    return [ReplicaCheck(part, fault_log, every, heal) for part in copies if part.replica_group.size() > 1]


def _find_sharded_copies(model: nn.Module) -> list[Copies] | None:
    """Return None unless FSDP shards the model."""
    if find_fsdp_modules(model, "FSDPModule"):
        mesh = get_device_mesh(model)
        if mesh.ndim == 1 or mesh.size(0) == 1:
            return []
        parameters = {name: p for name, p in _list_shared_parameters(model).items() if hasattr(p, "device_mesh")}
        return [Copies(parameters, get_compute_device(model), mesh.get_group(0), mesh.get_group(1))]
    if not (modules := find_fsdp_modules(model, "FullyShardedDataParallel")):
        return None
    root, kinds = modules[0], {module.sharding_strategy.name for module in modules}
    ignored = set(map(id, torch_internals.list_ignored_parameters(modules)))
    parameters = {name: p for name, p in _list_shared_parameters(root).items() if id(p) not in ignored}
    if kinds == {"NO_SHARD"}:
        return [Copies(parameters, root.compute_device, root.process_group)]
    if all("HYBRID" in kind for kind in kinds) and (replicas := torch_internals.get_replica_group(root)).size() > 1:
        return [Copies(parameters, root.compute_device, replicas, root.process_group)]
    return []


def _list_shared_parameters(module: nn.Module, ignored: Collection[str] = ()) -> dict[str, Tensor]:
    """Return the parameters by name, except for embeddings with `max_norm`, which each forward pass changes."""
    embeddings = [part for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)]
    renormed = {id(p) for part in embeddings if part.max_norm is not None for p in part.parameters()}
    return {name: p for name, p in module.named_parameters() if name not in ignored and id(p) not in renormed}
