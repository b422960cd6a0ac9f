"""The terms of peers that send their arrays by position, and must therefore have them in one order."""

from dataclasses import dataclass, field, replace
from logging import getLogger
from typing import Any

from byzflow.peers.loop_peer import LoopContract
from byzflow.peers.module_state import NameHashes
from byzflow.peers.network.protocol import NAMES_TERM, Contract
from byzflow.transport.handshake import OtherTerms

log = getLogger("byzflow")
CODE_BITS = {"int8": 8, "int4": 4}  # of each compression
SWAPPED_BUFFERS = (
    "another peer has equal buffers in another order, and they are mixed by position: if training changes them, "
    "register them in sorted order"
)


@dataclass(frozen=True)
class ModuleContract(LoopContract):
    """Modules whose arrays have other names are matched by position, unless one has local arrays."""

    name_hashes: NameHashes = field(default_factory=NameHashes)
    _logged_warnings: set[str] = field(default_factory=set, compare=False)

    def make_registration(self, node: Any) -> Any:
        terms = {**self.terms, NAMES_TERM: " ".join(self.name_hashes)}
        return Contract.make_registration(replace(self, terms=terms), node)

    def check_registration(self, frame: Any) -> Any:
        node = super().check_registration(frame)
        ours = self.name_hashes
        theirs = NameHashes(*str(frame.body[3].get(NAMES_TERM, "")).split(" ", 2))
        is_comparable = ours.names == theirs.names or "" in (ours.names, theirs.names)
        if not is_comparable or theirs.order == ours.order:
            return node
        if theirs.loose_order != ours.loose_order:
            raise OtherTerms(
                f"the order of the shared layers' names is {theirs.order!r:.40} there, {ours.order!r} here: "
                f"{self._remedy}. Create the layers in sorted order, and freeze or keep local the same ones"
            )
        if SWAPPED_BUFFERS not in self._logged_warnings:
            self._logged_warnings.add(SWAPPED_BUFFERS)
            log.warning(SWAPPED_BUFFERS)
        return node
