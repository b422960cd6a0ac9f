"""`GossipPeer` as a callback, for one Trainer at each site."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from byzflow.errors import SpecError
from byzflow.operators import Operator
from byzflow.peers.gossip_peer import DEFAULT_TIMEOUT_S, GossipPeer
from byzflow.verdicts.verdict import Verdict
from byzflow_lightning.packages import Callback
from byzflow_lightning.reducer.checks import check_positive_int


class RobustGossip(Callback):
    """Callback that mixes the module with those of Trainers on other machines, without a server.

    It mixes after each epoch, before validation and checkpoints. Each peer trains on one device. The run ends for all
    once more than f peers have finished, and `fit` returns with their common model. `make_verdict` accepts it.

    Parameters
    ----------
    peers, index, f, keys, timeout, bind_host, aggregator, sizes, validation_loss, audit_file : as in
        `byzflow.GossipPeer`.
    every_n_steps : mix after this many optimizer steps instead. Give all peers the same `max_steps` then.

    >>> from byzflow_lightning import RobustGossip
    >>> callbacks = [RobustGossip(["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"], index=2)]
    """

    def __init__(
        self,
        peers: Sequence[str],
        index: int,
        *,
        f: int | None = None,
        keys: str | Path | None = None,
        timeout: float = DEFAULT_TIMEOUT_S,
        bind_host: str | None = None,
        every_n_steps: int | None = None,
        aggregator: str | Operator = "auto",
        sizes: Sequence[float] | None = None,
        validation_loss: Callable[[Any], Any] | None = None,
        audit_file: str | Path | None = None,
    ) -> None:
        if every_n_steps is not None:
            check_positive_int("every_n_steps", every_n_steps)
        self._every_n_steps = every_n_steps
        self._make_peer = partial(
            GossipPeer,
            peers=peers,
            index=index,
            f=f,
            keys=keys,
            timeout=timeout,
            bind_host=bind_host,
            aggregator=aggregator,
            sizes=sizes,
            validation_loss=validation_loss,
            audit_file=audit_file,
        )
        self._peer = self._make_peer(nn.Module())  # checks the arguments
        self._mixed_step = 0

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage == "fit" and trainer.world_size > 1:
            raise SpecError(f"RobustGossip needs one device for each peer, got {trainer.world_size}: set devices=1")

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self._mixed_step = trainer.global_step  # a checkpoint is restored by now
        self._peer = self._make_peer(pl_module)
        self._peer.__enter__()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        # Lightning validates before on_train_epoch_end.
        ends_epoch = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        ends_last_epoch = ends_epoch and trainer.current_epoch + 1 == trainer.max_epochs
        if ends_last_epoch or 0 <= trainer.max_steps <= trainer.global_step:
            self._mix(trainer)
            self._peer.__exit__(None)  # so that the last checkpoint holds the common model
        elif self._every_n_steps is None:
            if ends_epoch:
                self._mix(trainer)
        elif trainer.global_step - self._mixed_step >= self._every_n_steps:
            self._mix(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if self._every_n_steps is None:  # a hook or the loader may have ended the epoch early
            self._mix(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._peer.__exit__(None)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._peer.__exit__(type(exception))

    def __verdict__(self) -> Verdict | None:
        return self._peer.__verdict__()

    def __getstate__(self) -> dict[str, Any]:
        """Leave the connections out, since a loader's workers may get a copy of the Trainer."""
        return vars(self) | {"_peer": self._make_peer(nn.Module())}

    def _mix(self, trainer: Any) -> None:
        if trainer.global_step != self._mixed_step:
            self._mixed_step = trainer.global_step
            self._peer.mix()
            if self._peer.finished:
                trainer.should_stop = True
