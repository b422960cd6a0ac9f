"""The reply of a client whose attack needs the model, such as `one_answer`."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from logging import getLogger
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Message
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.attack_extras import AttackInputs, call_local_attack
from byzflow.attackers.descent import Descent, DescentProbe
from byzflow.poisoning import LocalAttack
from byzflow_flower.arrays.npy import read_dtype
from byzflow_flower.arrays.sent_model import Arrays, SentModel, describe_non_finite
from byzflow_flower.mods.who import is_training_result
from byzflow_flower.robust.replies.validation import get_only_record

# Some changed arrays may be statistics, or unused in the first batch.
MAX_UNMATCHED_SHARE = 0.5


class LocalAttacker:
    """One client in one round. Train inside `watch_training`, and then pass the honest reply to `rewrite_reply`."""

    def __init__(self, attack: LocalAttack) -> None:
        self._attack = attack
        self._probe = None if attack.wanted_class is None else DescentProbe(attack.name, attack.wanted_class)

    def watch_training(self) -> AbstractContextManager[Any]:
        return self._probe or nullcontext()

    def rewrite_reply(
        self, received: ArrayRecord, reply: Message, memory: dict[str, Any] | None = None, round: int | None = None
    ) -> bool:
        """Replace the weights of a reply. BatchNorm's statistics stay, and so does a reply with an error or NaN.

        Return whether they were replaced. An attack that remembers earlier rounds updates the client's `memory`.
        Raises NoDescent if the attack needs a gradient that the training did not show or bear.
        """
        if reply.has_error() and self._probe is not None and self._probe.has_descents:  # such as with Opacus's hooks
            raise self._probe.make_error(f"the attacker's training fails after it ({reply.error.reason})")
        if not is_training_result(reply):
            return False
        sent = SentModel.from_record(received, buffer_names=None, infinite=None)
        name, record = get_only_record(reply, ArrayRecord)
        trained = sent.read_arrays(record)
        if problem := describe_non_finite(trained, sent.arrays):
            line = "%s leaves the reply of node %d unchanged, because its %s"
            getLogger("flwr").warning(line, self._attack.name, reply.metadata.src_node_id, problem)
            return False
        sent = exempt_integer_arrays(sent, record)
        own = sent.compute_update(trained)
        more = {}
        if self._probe is not None:
            more["descent"] = [_match_descents(self._probe, sent, trained, own)]
        model = {weight: sent.arrays[weight] for weight in sent.weights}
        inputs = AttackInputs(own=[own], received=model, clock=round, more=more)
        update = call_local_attack(self._attack, inputs, {} if memory is None else memory)
        reply.content[name] = sent.apply_update(update, {buffer: trained[buffer] for buffer in sent.buffers})
        return True


def exempt_integer_arrays(sent: SentModel, returned: ArrayRecord) -> SentModel:
    """Return the model in which the arrays that a valid reply has as integers are buffers, which no attack changes.

    FedAvg turns them into floats, such as BatchNorm's counter. As weights, they would dominate the norm of an update.
    """
    weights = tuple(name for name in sent.weights if read_dtype(returned[name]).kind == "f")
    return replace(sent, weights=weights, buffers=tuple(name for name in sent.arrays if name not in weights))


def _match_descents(probe: DescentProbe, sent: SentModel, trained: Arrays, own: Arrays) -> dict[str, NDArray[Any]]:
    """Return the descent direction by the names of the model that was sent. Tensors are known by their values."""
    directions = {name: np.zeros(update.shape, np.float32) for name, update in own.items()}
    changed = [name for name, update in own.items() if update.any()]
    unmatched = []
    for name in changed:
        descent = _find_descent(probe.get_descents(), sent.arrays[name], trained[name])
        if descent is None:
            unmatched.append(name)
        else:
            directions[name] = descent.direction.float().cpu().numpy()
    if sum(own[name].size for name in unmatched) > MAX_UNMATCHED_SHARE * sum(own[name].size for name in changed):
        raise probe.make_error(f"the first loss of the attacker's training does not use the array {unmatched[0]!r}")
    return directions


def _find_descent(descents: Sequence[Descent], received: NDArray[Any], trained: NDArray[Any]) -> Descent | None:
    """Return the descent of the tensor that started as this array; None without one."""
    matches = [descent for descent in descents if _has_values(descent.start, received)]
    if len(matches) > 1:  # biases and norms start alike
        matches = [descent for descent in matches if _has_values(descent.parameter, trained)]
    return matches[0] if matches else None


def _has_values(tensor: Tensor, array: NDArray[Any]) -> bool:
    if tuple(tensor.shape) != array.shape:
        return False
    return torch.equal(tensor.detach().cpu(), torch.tensor(array).to(tensor.dtype))
