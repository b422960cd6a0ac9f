"""A peer's recent models, by which it recognizes a neighbour's model that a slow link has delayed."""

from collections import deque

import torch
from torch import Tensor

from byzflow.aggregation.monitor.suspects import choose_coordinates

MAX_KEPT_MODELS = 100
MIN_DELAY_ROUNDS = 2  # peers of one speed are up to a round apart


class OwnHistory:
    """Samples of the models with which a peer began its last rounds, the newest first."""

    def __init__(self, rounds: int) -> None:
        self._samples: deque[Tensor] = deque(maxlen=1 + min(rounds, MAX_KEPT_MODELS))

    def add_model(self, model: Tensor) -> None:
        self._samples.appendleft(_sample(model))

    def measure_delay(self, model: Tensor, claimed_delay: int = 0) -> int:
        """Return the age of the own model that this one resembles most; 0 if that is a recent one, or none.

        To resemble an old model, it must be nearer to it than the current model is. So an attacker that passes for
        delayed can do little more than send an old model. One that claims to be older than all samples need not be
        near any, as after a long pause.
        """
        if len(self._samples) <= MIN_DELAY_ROUNDS:
            return 0
        samples = torch.stack(list(self._samples))
        distances = (samples - _sample(model)).norm(dim=1)
        age = int(distances.argmin())
        if age < MIN_DELAY_ROUNDS:
            return 0
        is_near = bool(distances[age] < (samples[age] - samples[0]).norm())
        is_older = claimed_delay >= len(samples)
        return age if is_near or is_older else 0


def _sample(model: Tensor) -> Tensor:
    return model[choose_coordinates(len(model))].detach().to("cpu", torch.float32, copy=True)
