"""All that is equal on healthy replicas of a model: its weights, and the state and settings of its optimizers."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import compress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from byzflow.common.torch_internals import get_local_part
from byzflow_lightning.reducer.replicas.checksum import compute_checksum

WEIGHTS, FROZEN, REDUCER = "weights", "frozen weights", "state of the reducer"
MAX_DEPTH = 4
Entry = tuple[Any, Any]
"""A dict or list, and the key under which it holds a tensor, a number, or a tuple of numbers."""
Sections = dict[str, dict[str, Entry]]
"""Entries by section and name. The sections are the three above, and one for each optimizer."""

_STATES: WeakSet[ReplicaState] = WeakSet()


class ReplicaState:
    """Lists the values of one replica under names that are the same on all ranks.

    It learns of an optimizer when that steps, and keeps none alive.
    """

    def __init__(self, parameters: dict[str, Tensor]) -> None:
        self._parameters = parameters
        self._names = {id(p): name for name, p in parameters.items()}
        # Now, or at any time before: the parameters that require a gradient, and those of them that are trained.
        self._unfrozen = {name for name, p in parameters.items() if p.requires_grad}
        self._trained: set[str] = set()
        self._checksums: dict[str, Tensor] = {}  # the first ones of the other unfrozen parameters
        self._sections: WeakKeyDictionary[Optimizer, str] = WeakKeyDictionary()
        self._section_counts: Counter[str] = Counter()
        _STATES.add(self)
        _register_step_hook()

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Include an optimizer from now on, if it has any parameter of the model."""
        if optimizer in self._sections:
            return
        ids = (id(p) for group in optimizer.param_groups for p in group["params"])
        if first := next((self._names[key] for key in ids if key in self._names), None):
            label = f"{type(optimizer).__module__}.{type(optimizer).__name__} {first}"
            self._section_counts[label] += 1
            self._sections[optimizer] = f"{label} {self._section_counts[label]}"

    def list_sections(self, reducer_state: dict[str, Any]) -> Sections:
        """Return all entries. `reducer_state` has further tensors, also within lists and dicts."""
        trained = self._list_trained_names()
        sections: Sections = {WEIGHTS: {}, FROZEN: {}, REDUCER: {}}
        for name in self._parameters:
            sections[WEIGHTS if name in trained else FROZEN][name] = self._parameters, name
        for key in reducer_state:
            sections[REDUCER].update(_iterate_entries(reducer_state, key, key))
        for optimizer, section in sorted(self._sections.items(), key=lambda pair: pair[1]):
            sections[section] = dict(self._iterate_optimizer_entries(optimizer))
        return sections

    def _list_trained_names(self) -> set[str]:
        """A copy for a moving average, as `AveragedModel` makes it, requires gradients that it never gets."""
        self._unfrozen.update(name for name, p in self._parameters.items() if p.requires_grad)
        groups = [group for optimizer in self._sections for group in optimizer.param_groups]
        self._trained |= self._unfrozen & {self._names.get(id(p)) for group in groups for p in group["params"]}
        if not self._trained:  # no optimizer has stepped yet, or the loop has none
            return self._unfrozen
        for name in self._unfrozen - self._trained:
            gradient = self._parameters[name].grad
            if gradient is not None and get_local_part(gradient).any():
                self._trained.add(name)
        return self._trained

    def note_common_averages(self, device: torch.device) -> None:
        """Count an average as trained if it has changed since the first call. Call it while the replicas are equal.

        All ranks then update it, so that a later difference is a fault.
        """
        changes = {}
        for name in self._unfrozen - self._list_trained_names():
            if (local := get_local_tensor(self._parameters[name])) is not None:
                checksum = compute_checksum([local], device)
                changes[name] = (checksum != self._checksums.setdefault(name, checksum)).any()
        if changes:
            self._trained.update(compress(changes, torch.stack([*changes.values()]).tolist()))

    def share_trained_names(self, gather: Callable[[Tensor], Tensor]) -> None:
        """Count what any rank trains, as each may step only its own share. Every rank must call this."""
        own = torch.tensor([name in self._trained for name in self._parameters], dtype=torch.uint8, device="cpu")
        self._trained |= self._unfrozen.intersection(compress(self._parameters, gather(own).any(0).tolist()))

    def _iterate_optimizer_entries(self, optimizer: Optimizer) -> Iterator[tuple[str, Entry]]:
        for index, group in enumerate(optimizer.param_groups):
            parameters = [p for p in group["params"] if id(p) in self._names]
            for key in getattr(optimizer, "defaults", ()) if parameters else ():  # other keys are the program's own
                if key in group:
                    yield from _iterate_entries(group, key, f"{key} of group {index}")
            for p in parameters:
                state = optimizer.state.get(p)
                for key in sorted(key for key in state if isinstance(key, str)) if isinstance(state, dict) else ():
                    yield from _iterate_entries(state, key, f"{key} of {self._names[id(p)]}")

    def create_entry(self, section: str, name: str, value: Any) -> None:
        """Add a value to the state of an optimizer that lacks it, as after a first step that this rank has missed."""
        key, _, parameter_name = name.partition(" of ")
        p = self._parameters.get(parameter_name)
        for optimizer, own_section in self._sections.items():
            if own_section == section and p is not None:
                local = get_local_tensor(p)
                if isinstance(value, Tensor) and local is not None and value.shape == local.shape and value.dim():
                    value, content = torch.zeros_like(p, dtype=value.dtype), value  # sharded as the parameter is
                    get_local_part(value).copy_(content)
                optimizer.state[p][key] = value


def is_known_section(section: str) -> bool:
    """Return whether all replicas must agree in it. An optimizer outside of torch may shard its state by rank."""
    return section in (WEIGHTS, FROZEN, REDUCER) or section.startswith("torch.optim.")


def describe_section(section: str) -> str:
    is_optimizer = section not in (WEIGHTS, FROZEN, REDUCER)
    return f"state of {section.partition(' ')[0].rpartition('.')[2]}" if is_optimizer else section


def get_local_tensor(value: Tensor) -> Tensor | None:
    """Return this rank's part of a tensor, unseen by autograd; None if its elements are not plain memory."""
    local: Tensor = get_local_part(value).data
    is_plain = type(local) is Tensor and local.layout == torch.strided and not (local.is_meta or local.is_quantized)
    return local if is_plain and not (local.is_conj() or local.is_neg() or local.is_nested) else None


def _iterate_entries(holder: Any, key: Any, name: str, depth: int = 0) -> Iterator[tuple[str, Entry]]:
    value = holder[key]
    if isinstance(value, Tensor) or (not isinstance(holder, tuple) and _is_plain_number(value)):
        yield name, (holder, key)
    elif isinstance(value, dict | list | tuple) and depth < MAX_DEPTH:
        keys: Iterable[Any] = value if isinstance(value, dict) else range(len(value))
        for inner in keys:
            if isinstance(inner, str | int):
                yield from _iterate_entries(value, inner, f"{name}[{inner}]", depth + 1)


def _is_plain_number(value: Any) -> bool:
    numbers = value if type(value) is tuple else (value,)
    return all(isinstance(number, float) or (isinstance(number, int) and abs(number) < 2**63) for number in numbers)


@cache
def _register_step_hook() -> None:
    register_optimizer_step_pre_hook(_note_optimizer)  # for all optimizers: a loop need not show its own


def _note_optimizer(optimizer: Optimizer, *_: Any) -> None:
    if not torch.compiler.is_compiling():
        for state in _STATES:
            state.add_optimizer(optimizer)
