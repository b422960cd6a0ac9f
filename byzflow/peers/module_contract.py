"""The terms of peers that send their arrays by position, and must therefore have them in one order."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from byzflow.peers.loop_peer import LoopContract
from byzflow.peers.network.protocol import SPLIT_TERM, Contract
from byzflow.transport.handshake import OtherTerms

NAMES_TERM = SPLIT_TERM  # the only term that a peer of version 0.12 accepts without having it


@dataclass(frozen=True)
class ModuleContract(LoopContract):
    """Modules whose arrays have other names are matched by position, unless one has local arrays."""

    name_hashes: tuple[str, str] = ("", "")

    def make_registration(self, node: Any) -> Any:
        terms = {**self.terms, NAMES_TERM: " ".join(self.name_hashes)}
        return Contract.make_registration(replace(self, terms=terms), node)

    def check_registration(self, frame: Any) -> Any:
        node = super().check_registration(frame)
        names, order = self.name_hashes
        their_names, _, their_order = str(frame.body[3].get(NAMES_TERM, "")).partition(" ")
        is_comparable = names == their_names or "" in (names, their_names)
        if is_comparable and their_order and their_order != order:
            raise OtherTerms(
                f"the order of the shared layers' names is {their_order!r:.40} there, {order!r} here: {self._remedy}. "
                "Create the layers in sorted order, and freeze or keep local the same ones"
            )
        return node
