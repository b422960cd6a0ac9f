"""`AttackedPeer` as a callback."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import nn

from byzflow.operators import Operator
from byzflow.peers.attacked_peer import AttackedPeer
from byzflow.peers.gossip_peer import GossipPeer
from byzflow.verdicts.rounds import name_node
from byzflow_lightning.attacks.summary import OWN_POISON, log_summary
from byzflow_lightning.gossip.callback import RobustGossip


class AttackedGossip(RobustGossip):
    """A `RobustGossip` of a run in which some peers attack. Use it in place of that callback, at all peers.

    Parameters
    ----------
    peers, index, attack, attackers : as in `byzflow.AttackedPeer`.
    options : the other arguments of `RobustGossip`.

    >>> from byzflow_lightning import AttackedGossip
    >>> peers = ["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"]
    >>> callbacks = [AttackedGossip(peers, 0, "ipm(tau=3)", attackers=[2])]
    """

    def __init__(
        self,
        peers: Sequence[str],
        index: int,
        attack: str | Operator,
        *,
        attackers: Sequence[int] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(peers, index, **options)
        keywords = self._make_peer.keywords | {"attack": attack, "attackers": attackers}
        peer_class: Callable[..., GossipPeer] = AttackedPeer
        self._make_peer = partial(peer_class, **keywords)
        self._peer = self._make_peer(nn.Module())  # checks the arguments

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        super().on_train_end(trainer, pl_module)
        settings = self._make_peer.keywords
        attackers = [settings["index"]] if settings["attackers"] is None else settings["attackers"]
        log_summary(trainer, list(map(name_node, attackers)), f"sent {settings['attack']}", OWN_POISON)
