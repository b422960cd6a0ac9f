"""The weights and limits of `adaptive_gossip` while fewer than 2f + 1 peers train, and after one returns."""

from collections import Counter
from collections.abc import Collection, Mapping

import numpy as np
from numpy.linalg import norm
from torch import Tensor

from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.peers.network.messages import NodeId

MAX_ALLOWANCE = 3
MAX_MISSED_ROUNDS = 20
# Healthy peers with different data come to oppose each other over many rounds. A reversed update does so at once.
MAX_COSINE_DROP = 0.5


class Absences:
    """Two remaining peers stay together only if they weigh each other equally. Then each can cancel the other."""

    def __init__(self, f: int) -> None:
        self._f = f
        self._missed_rounds = Counter[NodeId]()
        self._cosines: dict[NodeId, float] = {}
        self._opponents: set[NodeId] = set()

    def compare_updates(self, own: Tensor, models: Mapping[NodeId, Tensor], start: Tensor) -> None:
        """Note each peer that has abruptly turned against this one, until they agree again."""
        sample, _ = sample_updates([[model] for model in (own, *models.values())], [start])
        with np.errstate(all="ignore"):
            directions = sample / norm(sample, axis=1, keepdims=True)
            cosines = np.nan_to_num(directions[1:] @ directions[0]).tolist()
        for node, cosine in zip(models, cosines, strict=True):
            if cosine > 0:
                self._opponents.discard(node)
            elif cosine < min(self._cosines.get(node, 0.0), 0.0) - MAX_COSINE_DROP:
                self._opponents.add(node)
            self._cosines[node] = cosine

    def shares_weight(self, trained: Collection[NodeId]) -> bool:
        return self._opponents.isdisjoint(trained)

    def grant_allowances(self, trained: Collection[NodeId], missing: Collection[NodeId]) -> dict[NodeId, float]:
        """Return the factor by which each returning peer may exceed the norm limit.

        The others have fitted the model to their own data, so its steps are longer than theirs. Each missed round
        allows one more step, so an attacker gains nothing from staying away.
        """
        missed = self._missed_rounds
        allowances = {}
        for node in missed.keys() & trained:
            extra_steps = 0 if node in self._opponents else min(missed[node], MAX_ALLOWANCE - 1)
            missed[node] -= extra_steps
            allowances[node] = 1.0 + extra_steps
        if len(trained) <= 2 * self._f:
            for node in missing:
                missed[node] = min(missed[node] + 1, MAX_MISSED_ROUNDS)
        return allowances
