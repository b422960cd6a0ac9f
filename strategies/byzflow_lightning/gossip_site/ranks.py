"""The ranks of a site, of which rank 0 is the peer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from byzflow.errors import ByzflowError, FederationError, SpecError
from byzflow.peers.gossip_peer import GossipPeer
from byzflow.peers.module_state import ModuleState
from byzflow_lightning.gossip_site.other_callbacks import find_callbacks

WAIT_LIMIT = timedelta(days=365)  # rank 0 has its own timeout, but may follow the other peers for many rounds


def check_strategy(trainer: Any) -> None:
    """Rank 0 must hold the whole model, and the other ranks must trust it."""
    classes = {kind.__name__ for kind in type(trainer.strategy).__mro__}
    is_plain_ddp = "DDPStrategy" in classes and not classes & {"DeepSpeedStrategy", "XLAStrategy", "RobustRanks"}
    if trainer.world_size == 1:
        return
    if not is_plain_ddp:
        found = f"{type(trainer.strategy).__name__} on {trainer.world_size}"
        raise SpecError(f'RobustGossip needs one device or plain DDP, got {found}: set strategy="ddp", or devices=1')
    if find_callbacks(trainer, "RobustDDP"):
        raise SpecError("RobustGossip gives all ranks the model of rank 0, which RobustDDP distrusts: remove RobustDDP")


class Site:
    """Gives all ranks the result of each call of the peer. `common` is the last one. Every rank makes each call."""

    def __init__(self, trainer: Any, peer: GossipPeer, local: Sequence[str]) -> None:
        self.module = ModuleState(trainer.lightning_module, local)
        self.finished = False
        self._peer = peer if trainer.is_global_zero else None
        self._group = dist.new_group(backend="gloo", timeout=WAIT_LIMIT) if trainer.world_size > 1 else None

    def call_peer(self, method: Callable[[GossipPeer], object]) -> None:
        if self._peer is None:
            self._receive_result()
            return
        try:
            method(self._peer)
            self.common = self.module.read()
        except Exception as error:
            kind = type(error) if isinstance(error, ByzflowError) else FederationError
            self._broadcast_status((kind, f"at rank 0, which is the peer: {error}"))
            raise
        self.finished = self._peer.finished
        self._broadcast_status(self.finished)
        self._broadcast_model()

    def close(self) -> None:
        """A rank that waits for this one then gets an error."""
        group, self._group = self._group, None
        if group is not None and dist.is_initialized():
            dist.destroy_process_group(group)

    def _receive_result(self) -> None:
        status = self._broadcast_status(None)
        if isinstance(status, tuple):
            kind, message = status
            raise kind(message)
        self.finished = status
        self.common = self.module.read()
        self._broadcast_model()
        self.module.load(self.common)
        self.module.repair_local()

    def _broadcast_status(self, status: Any) -> Any:
        values = [status]
        if self._group is not None:
            dist.broadcast_object_list(values, 0, self._group)
        return values[0]

    def _broadcast_model(self) -> None:
        if self._group is not None:
            for vector in self.common.list_vectors():
                dist.broadcast(vector, 0, self._group)
