"""Let a module run so that the training sees nothing of it. `operations` undoes the writes into tensors."""

import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from inspect import unwrap
from operator import is_not
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow.common.global_rngs import fork_global_rngs
from byzflow_lightning.reducer.buffers.buffer_copies import is_dense
from byzflow_lightning.reducer.program_collectives import listen_to_collectives

MAX_DEPTH = 5
MAX_SEARCHED_ITEMS = 1000  # a longer container holds data, such as a vocabulary; it is restored, but not its items
MAX_ARRAY_BYTES = 1 << 20
FRAMEWORKS = {"torch", "numpy", "lightning", "pytorch_lightning", "byzflow", "byzflow_lightning"}
LAYER_HOOKS = ("torch.nn.utils", "torch.ao")  # these compute a layer's weights; other hooks belong to the training
BASE_ATTRIBUTES = frozenset([*vars(nn.Module()), torch_internals.TRAINER_ATTRIBUTE])
ATOMS = (bool, int, float, str, type(None), Tensor, type, ModuleType, FunctionType)


class NotReplayable(Exception):
    """Raised for a module whose call has an effect that cannot be undone."""


def refuse_collective() -> None:
    raise NotReplayable("it communicates with other ranks")


@contextmanager
def isolate_module(
    module: nn.Module, arguments: Iterable[Any], seed: int, device: torch.device
) -> Iterator[list[Tensor]]:
    """Give a module stand-ins for its tensors, and seeded generators. Restore all that it can reach after the block.

    Yields the stand-ins of the trained parameters. They share the memory, but neither hooks nor gradients.
    """
    with ExitStack() as stack:
        stack.enter_context(fork_global_rngs())
        seed_torch = torch.default_generator.manual_seed if device.type == "cpu" else torch.manual_seed  # it is slow
        seed_torch(seed)
        np.random.seed(seed)
        random.seed(seed)
        snapshot = Snapshot(stack, seed)
        for value in (module, *arguments):
            snapshot.add_value(value, 0)
        stand_ins: dict[int, Tensor] = {}
        for part in snapshot.modules:
            _detach_module(part, stand_ins)
        stack.enter_context(listen_to_collectives(refuse_collective))
        stack.enter_context(torch_internals.skip_compiled_code())
        yield [tensor for tensor in stand_ins.values() if tensor.requires_grad]


@contextmanager
def discard_changes(owner: object, methods: Iterable[Any] = ()) -> Iterator[Snapshot]:
    """Restore the generators, all that an object holds, and the variables that some bound methods name.

    Within the block, modules' buffers and tensor attributes are copies. Writes into other tensors stay.
    """
    with ExitStack() as stack:
        stack.enter_context(fork_global_rngs())
        snapshot = Snapshot(stack, seed=0)
        snapshot.is_strict = False
        snapshot.add_value(owner, 0)
        for method in methods:
            snapshot.add_variables(type(getattr(method, "__self__", None)), getattr(method, "__func__", method))
        for part in snapshot.modules:
            snapshot.add_value(list(part.parameters(recurse=False)), 0)
            tables: list[Any] = [vars(part), torch_internals.get_own_buffers(part)]
            for table in tables:
                table.update({name: value.clone() for name, value in table.items() if type(value) is Tensor})
        yield snapshot


def _detach_module(module: nn.Module, stand_ins: dict[int, Tensor]) -> None:
    attributes = vars(module)
    tables: list[Any] = [torch_internals.get_own_parameters(module), torch_internals.get_own_buffers(module)]
    for table in (*tables, attributes):
        for name, value in table.items():
            if type(value) in (Tensor, nn.Parameter):
                if id(value) not in stand_ins:
                    stand_ins[id(value)] = _make_stand_in(value)
                table[name] = stand_ins[id(value)]
    torch_internals.filter_hooks(module, lambda hook: str(getattr(hook, "__module__", "")).startswith(LAYER_HOOKS))
    if isinstance(module, nn.SyncBatchNorm):  # each rank has the whole batch
        attributes["forward"] = partial(nn.BatchNorm1d.forward, module)
    if torch_internals.TRAINER_ATTRIBUTE in attributes:
        attributes["log"] = lambda *_, **__: None


def _make_stand_in(tensor: Tensor) -> Tensor:
    """`data` also has its own count of writes, which a pending backward pass checks."""
    stand_in = tensor.data
    if isinstance(tensor, nn.Parameter):
        stand_in = nn.Parameter(stand_in, tensor.requires_grad)
    vars(stand_in).update(vars(tensor))
    return stand_in


class Snapshot:
    """Lets an ExitStack restore attributes, containers and generators, and the variables that a `forward` names."""

    is_strict = True  # whether a value that cannot be restored raises NotReplayable

    def __init__(self, stack: ExitStack, seed: int) -> None:
        self.modules: list[nn.Module] = []
        self.iterators: list[Iterator[Any]] = []  # these are not restored
        self._seed = seed
        self._seen: dict[int, Any] = {}
        self._stack = stack

    def add_value(self, value: Any, depth: int) -> None:
        if not self.is_strict and is_dense(value):
            self._stack.callback(_restore_memory, value, value.data)
        if isinstance(value, ATOMS) or id(value) in self._seen or depth > MAX_DEPTH:
            return
        self._seen[id(value)] = value
        items: Any = ()
        if isinstance(value, nn.Module):
            self._add_module(value)
        elif isinstance(value, dict):
            self._stack.callback(_restore_dict, value, dict(value))
            items = value.values()
        elif isinstance(value, list | set | deque):
            self._stack.callback(_restore_items, value, list(value))
            items = value
        elif isinstance(value, tuple):
            items = value
        elif isinstance(value, np.ndarray):
            if value.flags.writeable and value.nbytes <= MAX_ARRAY_BYTES:
                self._stack.callback(np.copyto, value, value.copy())
        elif isinstance(value, random.Random | np.random.RandomState | np.random.Generator | torch.Generator):
            self._seed_generator(value)
        elif isinstance(value, Iterator):
            if self.is_strict:
                raise NotReplayable(f"it holds an iterator or file ({type(value).__name__}), which cannot be rewound")
            self.iterators.append(value)
        elif hasattr(value, "__dict__") and _is_user_class(type(value)):
            self.add_value(vars(value), depth)
        if len(items) <= MAX_SEARCHED_ITEMS:
            for item in list(items):
                self.add_value(item, depth + 1)

    def _add_module(self, module: nn.Module) -> None:
        if isinstance(module, torch.jit.ScriptModule):
            if self.is_strict:
                raise NotReplayable("it holds a TorchScript module")
            return
        self.modules.append(module)
        attributes = vars(module)
        tables: list[Any] = [attributes, torch_internals.get_children(module)]
        tables += [torch_internals.get_own_parameters(module), torch_internals.get_own_buffers(module)]
        for table in tables:
            self._stack.callback(_restore_dict, table, dict(table))
        for child in module.children():
            self.add_value(child, 0)
        for name in attributes.keys() - BASE_ATTRIBUTES:
            self.add_value(attributes[name], 1)
        if id(type(module)) not in self._seen:
            self._seen[id(type(module))] = type(module)
            self.add_variables(type(module), type(module).forward)

    def add_variables(self, cls: type, method: Any) -> None:
        """Add the class attributes, globals and closure variables that a method of a class names."""
        method = unwrap(method)
        if not (isinstance(method, FunctionType) and _is_user_class(cls)):
            return
        for name in method.__code__.co_names:
            owners = [base for base in cls.__mro__ if name in vars(base) and _is_user_class(base)]
            for owner in owners[:1]:
                self._stack.callback(_restore_attribute, owner, name, vars(owner)[name])
                self.add_value(vars(owner)[name], 1)
            if name in method.__globals__:
                self._stack.callback(method.__globals__.update, {name: method.__globals__[name]})
                self.add_value(method.__globals__[name], 1)
        for cell in method.__closure__ or ():
            with suppress(ValueError):  # it is empty
                self._stack.callback(setattr, cell, "cell_contents", cell.cell_contents)
                self.add_value(cell.cell_contents, 1)

    def _seed_generator(self, generator: Any) -> None:
        if isinstance(generator, np.random.Generator):
            bits = generator.bit_generator
            self._stack.callback(setattr, bits, "state", bits.state)
            bits.state = type(bits)(self._seed).state
        elif isinstance(generator, torch.Generator):
            self._stack.callback(generator.set_state, generator.get_state())
            generator.manual_seed(self._seed)
        elif isinstance(generator, np.random.RandomState):
            self._stack.callback(generator.set_state, generator.get_state())
            generator.seed(self._seed)
        elif not isinstance(generator, random.SystemRandom):
            self._stack.callback(generator.setstate, generator.getstate())
            generator.seed(self._seed)


def _is_user_class(kind: type) -> bool:
    """Return False for the objects of Python and the frameworks, such as queues and loggers, which threads share."""
    package = kind.__module__.partition(".")[0]
    is_library = package in FRAMEWORKS or package in sys.stdlib_module_names
    return not is_library or kind in (SimpleNamespace, Namespace)


def _restore_dict(mapping: dict[Any, Any], saved: dict[Any, Any]) -> None:
    for key in [key for key in mapping if key not in saved]:
        del mapping[key]
    for key, value in saved.items():
        if key not in mapping or mapping[key] is not value:
            mapping[key] = value


def _restore_items(container: Any, saved: list[Any]) -> None:
    if len(container) != len(saved) or any(map(is_not, container, saved)):
        container.clear()
        add_items = container.update if isinstance(container, set) else container.extend
        add_items(saved)


def _restore_memory(tensor: Tensor, saved: Tensor) -> None:
    if tensor.data_ptr() != saved.data_ptr():
        tensor.data = saved


def _restore_attribute(owner: type, name: str, value: Any) -> None:
    if vars(owner).get(name) is not value:
        setattr(owner, name, value)
