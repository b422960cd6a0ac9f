"""A gossip peer that sends an attack in place of its update, to test a job."""

from collections.abc import Sequence
from dataclasses import replace
from logging import getLogger
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.aggregation.arrays.layers import join_layers
from byzflow.aggregation.attack_extras import AttackInputs, describe_dropped_nan, warn_of_mirrored_sign
from byzflow.attackers.job_attack import (
    Row,
    add_local_inputs,
    get_wanted_class,
    list_attackers,
    resolve_attack,
    run_attack_by_sender,
    try_attack,
)
from byzflow.common.arrays.numerics import is_finite
from byzflow.errors import NonFiniteRows, NotEnoughSenders, SpecError
from byzflow.operators import Attack, Operator
from byzflow.peers.gossip_peer import GossipPeer
from byzflow.peers.loop_peer import LoopPeer
from byzflow.peers.mixer import Received, ServerMixer, make_mixer
from byzflow.peers.module_state import State, split_vector
from byzflow.peers.network.messages import NodeId
from byzflow.records.record import RoundRecord

log = getLogger("byzflow")
ONLY_ATTACKER = ". This peer waits for all others: if they run the same program, pass attackers=[...] at all of them"


class AttackedPeer(GossipPeer):
    """A `GossipPeer` of a run in which some peers attack. All peers can run the same program.

    An attacker trains as usual, waits for the honest models, and sends the attack on their updates. Its buffers are
    honest. It then mixes as the first honest peer does, so it holds that peer's model, and logs its findings.

    Parameters
    ----------
    model, peers, index : as in `GossipPeer`.
    attack : a name such as "ipm(tau=3)", or an operator. An adaptive attack gets the aggregator and its state. It needs
        a server's rule, because a gossip rule has another state at each peer.
    attackers : the indices of all peers that attack. The others are plain peers. Default: this peer alone.
    options : the other arguments of `GossipPeer`.

    Raises
    ------
    SpecError : the attack is invalid, or needs something that a peer lacks, such as the training's batches.

    >>> import byzflow
    >>> import torch
    >>> peers = ["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"]
    >>> peer = byzflow.AttackedPeer(torch.nn.Linear(4, 1), peers, 0, "ipm(tau=3)", attackers=[2])
    """

    def __init__(
        self,
        model: nn.Module,
        peers: Sequence[str],
        index: int,
        attack: str | Operator,
        *,
        attackers: Sequence[int] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(model, peers, index, **options)
        self._attackers = list_attackers("attackers", [index] if attackers is None else attackers, len(peers))
        self._note = ONLY_ATTACKER if attackers is None else ""
        self._attack = resolve_peer_attack(attack, len(self._attackers), make_mixer(self._options, len(peers)).operator)
        self._honest: list[NodeId] = [node for node in range(len(peers)) if node not in self._attackers]
        self._attack.check(len(self._honest))

    def _make_peer(self) -> LoopPeer:
        """Each peer tries the attack, so that none waits for an attacker that has refused it."""
        peer = super()._make_peer()
        log.warning("this run is under attack: peers %s send %s%s", self._attackers, self._attack, self._note)
        model = self._split_parameters(peer.state.parameters)
        try_attack(self._attack, model, len(self._honest), self._mixer.operator, gradients=False)
        self._memory: dict[str, Any] = {}
        self._last_start: Tensor | None = None
        self._has_warned_of_nan = False
        warn_of_mirrored_sign(self._attack)
        return peer

    def _make_offer(self, own: State) -> State:
        if self._index not in self._attackers:
            return own
        assert self._thread is not None
        peer = self._thread.peer
        models = self._thread.call(peer.wait_for_models(self._honest))
        start = peer.state.parameters
        updates = {node: models[node].parameters - start for node in self._honest if node in models}
        honest = {node: self._split_parameters(update) for node, update in updates.items() if is_finite(update)}
        inputs = self._collect_inputs(own.parameters, start, list(honest))
        self._last_start = start
        try:
            with torch.no_grad(), torch.autocast("cpu", enabled=False):
                rows, self._memory = run_attack_by_sender(self._attack, honest, inputs, self._memory)
        except NonFiniteRows, NotEnoughSenders:
            problem = f"{len(honest)} honest models are too few for {self._attack.name}"
            log.warning("round %d: %s, so this attacker sends its own", self._finished_mixes + 1, problem)
            return own
        row = rows[self._attackers.index(self._index)]
        update = join_layers({name: row[name] for name in self._module.layers})
        return own._replace(parameters=start + update.to(start))

    def _collect_inputs(self, trained: Tensor, start: Tensor, honest: Sequence[NodeId]) -> AttackInputs:
        own = len(self._attackers) * [self._split_parameters(trained - start)]
        inputs = AttackInputs(self._mixer.operator, own=own, clock=self._finished_mixes)
        if self._last_start is not None:
            inputs = replace(inputs, center=self._split_parameters(start - self._last_start))
        if isinstance(self._mixer, ServerMixer):
            receiver = self._mixer.receiver
            state = receiver.collect_extras([*honest, *self._attackers])
            inputs = replace(inputs, against=receiver.operator, against_state=state)
        return add_local_inputs(self._attack, inputs, self._split_parameters(start), None, gradients=False)

    def _mix_models(self, received: Received) -> tuple[State, RoundRecord]:
        """An attacker that started from its own attack would lose the honest peers, and could not see their updates."""
        if not self._has_warned_of_nan and self._mixer.operator.name == "mean":
            self._has_warned_of_nan = not all(is_finite(state.parameters) for state in received.trained.values())
            if self._has_warned_of_nan:
                log.warning("%s", describe_dropped_nan("models", "a plain average"))
        present = [node for node in self._honest if node in received.trained]
        if self._index in self._attackers and present:
            received = replace(received, receiver=present[0])
        return super()._mix_models(received)

    def _split_parameters(self, vector: Tensor) -> Row:
        return split_vector(vector, self._module.layers)


def resolve_peer_attack(spec: str | Operator, f: int, aggregator: Operator) -> Attack:
    """Return the attack of f peers. Raises SpecError if it needs more than the models that peers exchange."""
    own_data = "give the attackers poisoned data in your loop, and use"
    attack = resolve_attack(spec, f, f"{own_data} GossipPeer")
    if attack.poisons:
        raise SpecError(f"{attack.name} changes batches, which a peer does not see: {own_data} model_replacement")
    if get_wanted_class(attack) is not None:
        raise SpecError(f"{attack.name} needs the training's loss, which a peer does not see: use small_arrays")
    if attack.knowledge == "colluders" and f > 1:
        raise SpecError(f"{attack} needs the other attackers' updates, which stay with them: set knowledge=own")
    if "against_state" in attack.accepts and aggregator.starts_from_own:
        problem = f"{attack.name} needs the aggregator's state, and {aggregator.name} has another one at each peer"
        raise SpecError(f"{problem}: pass sizes= or an aggregator that is no gossip rule, or use byzflow run")
    return attack
