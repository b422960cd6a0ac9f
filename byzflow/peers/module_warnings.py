"""Warnings and a refusal for arrays that gossip does not make common, or whose training it discards."""

import json
from collections.abc import Collection, Mapping, Sequence
from itertools import compress
from logging import getLogger
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from byzflow.common.arrays.module_arrays import locate_array
from byzflow.common.arrays.name_patterns import summarize_names
from byzflow.errors import ModelError
from byzflow.peers.lone_heads import HEAD_ROUNDS, MAX_DECAY_RATIO
from byzflow.peers.mixer import Received
from byzflow.peers.module_state import ModuleState

log = getLogger("byzflow")
SAMPLED_NUMBERS = 4096  # of each array, so that a large frozen model costs little
ROUNDING_ERROR = 1e-6  # relative to an array's largest value; merging and unmerging an adapter leaves less
NAMED_ARRAYS = 3


class ModuleWarnings:
    """Warns once of each array."""

    def __init__(self, model: nn.Module, module: ModuleState) -> None:
        self._module = module
        self._frozen = sample_arrays(module.find_frozen())
        self._unsaved = sample_arrays(module.find_unsaved())
        self._named: set[str] = set()
        self._own_heads: list[set[str]] = []  # of the first rounds
        self._first_start: Tensor | None = None
        wrappers = [part for part in model.modules() if isinstance(part, nn.parallel.DistributedDataParallel)]
        if any(wrapper.process_group.size() > 1 for wrapper in wrappers):
            log.warning(
                "a mix changes only this rank of DistributedDataParallel. After entering the block, each mix() and "
                "leaving it, all ranks must run `for array in model.state_dict().values(): "
                "torch.distributed.broadcast(array, src=0)`, with this rank as src. RobustGossip does that itself"
            )

    def check_unshared(self) -> None:
        if repaired := self._module.repair_local():
            log.warning("the local arrays %s held NaN, and got their last finite values", format_names(repaired))
        if self._frozen:
            changed = list_changed(self._frozen, self._module.find_frozen())
            layers = {name.rpartition(".")[0] for name in changed} - {""}  # a bias may follow its weight much later
            names = set(changed)
            changed = [name for name in self._frozen if name in names or name.rpartition(".")[0] in layers]
            problem = (
                "frozen parameters have changed ({}). They are not sent, so they may differ between peers and block a "
                "restart. If eval() merges adapters into them, mix in training mode"
            )
            self._warn(changed, problem, self._module.find_arrays()[0] if changed else ())
        if self._unsaved:
            problem = "training changes buffers that state_dict omits, or copies to other names ({}), so none is mixed"
            changed = list_changed(self._unsaved, self._module.find_unsaved())
            self._warn(changed, problem, [*self._module.layers, *self._module.buffer_shapes, *self._unsaved])

    def check_buffers(self, received: Received, index: int) -> None:
        module = self._module
        tables = [name for name, shape in module.buffer_shapes.items() if len(shape) - shape.count(1) > 1]
        if tables:
            start = module.split_buffers(received.start)
            own = module.split_buffers(received.trained[index])
            tables = [name for name in tables if _has_changed(own[name], start[name])]
        problem = "training changes buffers that become medians ({}), which ruins a queue or a memory bank"
        self._warn(tables, problem, [*module.layers, *module.buffer_shapes])

    def check_heads(self, received: Received, index: int, f: int, may_refuse: bool) -> None:
        """Name the parameters that at most f peers train. Raise ModelError if this peer's stay the same at first."""
        module = self._module
        is_early = len(self._own_heads) < HEAD_ROUNDS
        # A mix leaves the peers with slightly different models, which would hide weight decay.
        start = received.start.parameters if self._first_start is None else self._first_start
        models = [state.parameters for state in received.trained.values()]
        changes = _measure_changes(module, start, models) if is_early else module.mark_changed_layers(start, models)
        is_trained = changes > MAX_DECAY_RATIO * changes.max(0)
        heads = _list_rarely_trained(module, start, models, is_trained, f)
        # Measured by this peer's own change, which no attacker can scale.
        row = list(received.trained).index(index)
        own = changes[row]
        is_own = (own > 0) & ((changes > MAX_DECAY_RATIO * own).sum(0) <= f)
        shared = set(compress(module.layers, (own > MAX_DECAY_RATIO * own.max()) & ~is_own))
        heads = [name for name in heads if name not in shared]
        own_heads = set(compress(module.layers, is_own)).intersection(heads)
        num_training = is_trained.any(1).sum()
        problem = f"at most f={f} peers train some parameters ({{}}), so a robust mix discards that training"
        if own_heads and num_training > f:
            self._warn(heads, problem, module.layers)
        if not is_early:
            return
        # A peer that changes everything in its first round may be faulty, and add noise to unused arrays.
        may_be_faulty = not self._own_heads and is_trained[row, is_trained.any(0)].all()
        self._own_heads.append(own_heads if num_training > 2 * f and not may_be_faulty else set())
        self._first_start = start if len(self._own_heads) < HEAD_ROUNDS else None
        if may_refuse and own_heads and self._own_heads == [own_heads] * HEAD_ROUNDS:
            patterns = json.dumps(summarize_names(heads, module.layers))
            remedy = f"pass local={patterns} at all peers to keep it, or local=[] to go on without it"
            raise ModelError(f"{problem.format(format_names(heads))}: {remedy}")

    def _warn(self, names: Collection[str], problem: str, all_names: Collection[str]) -> None:
        if self._named.issuperset(names):
            return
        self._named.update(names)
        patterns = json.dumps(summarize_names(names, all_names))
        problem = problem.format(format_names(names))
        log.warning("%s. If each peer has its own, pass local=%s at all peers", problem, patterns)


def _measure_changes(module: ModuleState, start: Tensor, models: Sequence[Tensor]) -> NDArray[Any]:
    """Return the distance of each model's layers from a loaded `start`, (models, layers)."""
    changes = np.zeros((len(models), len(module.layers)))
    for column, name in zip(changes.T, module.layers, strict=True):
        loaded = module.round_layer(start, name)
        column[:] = [float(module.view_layer(model, name).dist(loaded).nan_to_num(0, 0)) for model in models]
    return changes


def _list_rarely_trained(
    module: ModuleState, start: Tensor, models: Sequence[Tensor], is_trained: NDArray[np.bool_], f: int
) -> list[str]:
    """Return the parameters that at most f models have changed. Rounding errors alone move a bias before BatchNorm."""
    counts = is_trained.sum(0)
    rare = []
    for name, is_trainer in compress(zip(module.layers, is_trained.T, strict=True), (counts > 0) & (counts <= f)):
        loaded = module.round_layer(start, name)
        arrays = [module.view_layer(model, name) for model in compress(models, is_trainer)]
        tolerances = 8 * torch.finfo(module.dtypes[name]).eps, ROUNDING_ERROR
        if not all(array.allclose(loaded, *tolerances) for array in arrays):
            rare.append(name)
    return rare


def sample_arrays(arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return copies of evenly spaced numbers. An odd step visits all columns of the usual widths."""
    dense = {name: array.detach().flatten() for name, array in arrays.items() if locate_array(array)}
    return {name: array[:: len(array) // SAMPLED_NUMBERS | 1].clone() for name, array in dense.items() if len(array)}


def list_changed(samples: Mapping[str, Tensor], arrays: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the arrays that have changed since `sample_arrays`."""
    current = sample_arrays(arrays)
    return [name for name in samples if name in current and _has_changed(current[name], samples[name])]


def format_names(names: Collection[str]) -> str:
    text = ", ".join(list(names)[:NAMED_ARRAYS])
    return f"{text} and {len(names) - NAMED_ARRAYS} more" if len(names) > NAMED_ARRAYS else text


def _has_changed(array: Tensor, before: Tensor) -> bool:
    before = before.to(array)
    if array.shape != before.shape or not array.is_floating_point():
        return not torch.equal(array, before)
    array, before = array.float(), before.float()
    tolerance = ROUNDING_ERROR * float(before.nan_to_num(0, 0, 0).abs().max())
    return not torch.allclose(array, before, rtol=0, atol=tolerance, equal_nan=True)
