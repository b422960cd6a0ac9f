"""Find the replicas that differ from the majority, and in which values, by cryptographic digests."""

import hashlib
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch
from torch import Tensor

from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.replicas.replica_state import WEIGHTS, Sections, get_local_tensor, is_known_section

CHUNK_BYTES = 1 << 24


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """The SHA-256 and layout of a tensor. A number has no dtype, and `data` holds the number itself."""

    data: bytes
    dtype: str = ""
    shape: tuple[int, ...] = ()
    is_cpu: bool = True


Digests = dict[str, dict[str, Digest]]
"""The digests of one replica, by section and name."""


@dataclass
class Difference:
    """A value in which a minority of the replicas differs. Ranks are those within the group of replicas."""

    section: str
    name: str
    digest: Digest
    """The digest that the majority has."""
    majority: list[int]
    minority: list[int]


@dataclass
class Vote:
    differences: list[Difference] = field(default_factory=list)
    split: dict[str, str] = field(default_factory=dict)
    """Section -> a name in it, where no majority of the replicas is equal in the whole section."""
    unshared: set[tuple[str, str]] = field(default_factory=set)
    """Sections and names that not all healthy replicas have, such as optimizer state that one rank keeps for all."""


def compute_digests(sections: Sections) -> Digests:
    return {
        section: {name: digest for name, (holder, key) in entries.items() if (digest := compute_digest(holder[key]))}
        for section, entries in sections.items()
    }


def compute_digest(value: Any) -> Digest | None:
    if not isinstance(value, Tensor):
        return Digest(encode_number(value))
    if (local := get_local_tensor(value)) is None:
        return None
    sha = hashlib.sha256()
    for chunk in torch.split(view_as_bytes(local), CHUNK_BYTES):
        sha.update(chunk.cpu().numpy().data)
    return Digest(sha.digest(), str(local.dtype), tuple(local.shape), local.is_cpu)


def encode_number(value: Any) -> bytes:
    """Encode a number or a tuple of numbers, also of a subclass such as NumPy's float64."""
    return msgspec.msgpack.encode(value, enc_hook=lambda number: (float if isinstance(number, float) else int)(number))


def count_votes(replicas: list[Digests], private: Collection[str]) -> Vote:
    """Compare the digests of all replicas, except in `private` sections. Each rank gets the same result.

    A digest counts only if more than half of the replicas have it. So with up to f of 2f + 1 malicious ranks, it is
    that of an honest rank.
    """
    vote, n = Vote(), len(replicas)
    for section in sorted(set().union(*replicas) - set(private), key=lambda section: (section != WEIGHTS, section)):
        names = dict.fromkeys(name for digests in replicas for name in digests.get(section, ()))
        # A rank may lack an optimizer because it has dropped it earlier than the others. That is no fault.
        voters = [rank for rank in range(n) if section in replicas[rank] or section == WEIGHTS]
        differences = []
        for name in names:
            digests = [replica.get(section, {}).get(name) for replica in replicas]
            ((digest, count),) = Counter(digests).most_common(1)
            if digest is None or 2 * count <= n or len(voters) < n:
                vote.unshared.add((section, name))
            if 2 * count <= n and None not in digests:
                vote.split.setdefault(section, name)
            elif digest is not None and n < 2 * count < 2 * len(voters):
                majority = [rank for rank in voters if digests[rank] == digest]
                differences.append(Difference(section, name, digest, majority, sorted(set(voters) - set(majority))))
        if 2 * len(list_minority(differences)) >= n:
            vote.split.setdefault(section, differences[0].name)
        if WEIGHTS in vote.split:
            return vote
        if not is_known_section(section):  # only where the weights show that the rank is at fault
            faulty = list_minority(vote.differences, WEIGHTS)
            for difference in differences:
                difference.minority = [rank for rank in difference.minority if rank in faulty]
        if section not in vote.split:
            vote.differences += [difference for difference in differences if difference.minority]
    return vote


def list_minority(differences: list[Difference], section: str = "") -> list[int]:
    """Return the ranks that differ in any value, or in any of one section."""
    return sorted({rank for item in differences if section in ("", item.section) for rank in item.minority})
