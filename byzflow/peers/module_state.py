"""The part of a user's module that gossip peers exchange, as flat copies on the CPU."""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, compress, pairwise, starmap
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList

from byzflow.aggregation.arrays.model_arrays import is_statistic
from byzflow.common.arrays.module_arrays import check_array, get_saved_buffers, is_plain_tensor, strip_wrappers
from byzflow.common.arrays.name_patterns import is_match, select_names
from byzflow.common.arrays.numerics import is_finite, view_bits
from byzflow.common.torch_internals import list_unpersistent_buffers
from byzflow.errors import ModelError

HASH_DIGITS = 8  # a hash only has to reveal a mistake
LOSS_MODULE = nn.CrossEntropyLoss.__module__


class State(NamedTuple):
    """The trainable parameters, and the buffers of the state dict."""

    parameters: Tensor
    buffers: Tensor
    """In float64, which also holds masks and BatchNorm's counters."""
    integers: Tensor = torch.zeros(0, dtype=torch.int64, device="cpu")
    """The other buffers of integers, in int64."""

    def list_vectors(self) -> list[Tensor]:
        """Return what travels."""
        return list(self) if len(self.integers) else [self.parameters, self.buffers]


class NameHashes(NamedTuple):
    names: str = ""
    """Of the set of all names, which `local` leaves open."""
    order: str = ""
    """Of the shared names in their order."""
    loose_order: str = ""
    """The same, but buffers with equal values may swap their places."""


class ModuleState:
    """Copies a module's shared arrays out and in. Its tensors keep their storage, device and dtype.

    Arrays that match a pattern of `local` are not shared. With `names_local`, `name_arrays` adds this peer's own.
    """

    def __init__(self, module: nn.Module, local: Sequence[str] = (), *, names_local: bool = False) -> None:
        self._module = module
        self._local = local
        self._names_local = names_local
        self._local_copies: dict[str, Tensor] = {}
        check_patterns(module, local)
        parameters, buffers = self.find_arrays()
        local_names = self._find_local().keys()
        for name, array in _iterate_arrays(module):
            if name not in local_names and (name in parameters or name in buffers or nn.parameter.is_lazy(array)):
                _check_shared(name, array)
        trained = {name: array for name, array in parameters.items() if array.requires_grad}
        if not trained:
            remedy = "unfreeze those that peers mix, and keep them out of local"
            raise ModelError(f"{type(module).__name__} has no trainable parameters: {remedy}")
        self.layers = _list_shapes(trained)
        self.dtypes = {name: array.dtype for name, array in trained.items()}
        self.buffer_shapes = _list_shapes(buffers)
        self.float_buffers = {name for name, array in buffers.items() if array.is_floating_point()}
        self.orthogonal_arrays = _find_orthogonal_arrays(module)
        """The parameters of torch's `orthogonal`. It keeps signs in them, and reads any shorter number as zero."""
        self._buffer_dtypes = {name: array.dtype for name, array in buffers.items()}
        self._integer_shapes = {name: array.shape for name, array in buffers.items() if _needs_int64(name, array)}
        self._float_shapes = {name: array.shape for name, array in buffers.items() if name not in self._integer_shapes}
        self._dtype = torch.float64 if torch.float64 in self.dtypes.values() else torch.float32
        self._bounds = list(accumulate((shape.numel() for shape in self.layers.values()), initial=0))
        self._slices = dict(zip(self.layers, starmap(slice, pairwise(self._bounds)), strict=True))

    @property
    def buffer_names(self) -> list[str]:
        """Those of `name_arrays` that are no weights."""
        return [*self.buffer_shapes, *self._get_named_local()]

    def describe(self) -> dict[str, str]:
        """Return the facts in which all peers must agree."""
        frozen = hashlib.sha256()
        for array in self.find_frozen().values():
            frozen.update(_convert_to_bytes(array))
        count = sum(shape.numel() for shape in self.layers.values())
        shapes = [tuple(shape) for shape in (*self.layers.values(), *self.buffer_shapes.values())]
        architecture = f"{count} trainable, hash {compute_hash([shapes, self._list_integer_places()])}"
        return {
            "the model's architecture": architecture,
            "the precision": str(self._dtype),
            "the frozen parameters' hash": frozen.hexdigest()[:HASH_DIGITS],
        }

    def hash_names(self) -> NameHashes:
        shared = [strip_wrappers(name) for name in (*self.layers, *self.buffer_shapes)]
        names = sorted([*shared, *map(strip_wrappers, self.find_frozen())])
        aliases = self._find_equal_buffers()
        loose_order = [aliases.get(name, name) for name in shared]
        return NameHashes("" if self._local else compute_hash(names), compute_hash(shared), compute_hash(loose_order))

    def find_arrays(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return the module's parameters and saved buffers that are not local."""
        local = self._find_local()
        parameters: dict[str, Tensor] = {
            name: array for name, array in self._module.named_parameters() if name not in local
        }
        return parameters, {name: array for name, array in get_saved_buffers(self._module).items() if name not in local}

    def find_frozen(self) -> dict[str, Tensor]:
        return {name: array for name, array in self.find_arrays()[0].items() if name not in self.layers}

    def find_unsaved(self) -> dict[str, Tensor]:
        """Return the persistent buffers that the module's own `state_dict` hides."""
        known = {*self.buffer_shapes, *self._find_local()}
        unpersistent = set(map(id, list_unpersistent_buffers(self._module)))
        buffers = self._module.named_buffers()
        return {name: array for name, array in buffers if name not in known and id(array) not in unpersistent}

    def find_class_weights(self) -> set[str]:
        """Return the buffers of torch's losses, whose median is a valid value."""
        names = set()
        for path, part in self._module.named_modules():
            if any(kind.__module__ == LOSS_MODULE for kind in type(part).__mro__):
                names |= {f"{path}.weight", f"{path}.pos_weight"}
        return names

    @torch.inference_mode()
    def repair_local(self) -> list[str]:
        """Give each local array with NaN its last finite values, since no mix replaces it. Return their names."""
        repaired = []
        for name, array in self._find_local().items():
            if nn.parameter.is_lazy(array) or not is_plain_tensor(array) or array.is_complex() or _is_opaque(array):
                continue
            last = self._local_copies.get(name)
            if is_finite(array):
                self._local_copies[name] = array.to("cpu", _widen_dtype(array.dtype), copy=True)
            elif last is not None and last.shape == array.shape and array.isnan().any():
                array.copy_(last)
                repaired.append(name)
        return repaired

    @torch.no_grad()
    def read(self) -> State:
        return self.join_arrays(self._find_shared())

    @torch.inference_mode()  # also writes to a buffer that validation has created
    def load(self, state: State) -> None:
        arrays = self._find_shared()
        for name, part in split_vector(state.parameters, self.layers).items():
            arrays[name].copy_(part.to(arrays[name].dtype))
        for name, part in self.split_buffers(state).items():
            # A constant may be expanded, which forbids writing, or hold a NaN whose bits a conversion changes.
            if not torch.equal(view_bits(arrays[name].cpu().to(part.dtype)), view_bits(part)):
                arrays[name].copy_(part.to(arrays[name].dtype))

    def split_buffers(self, state: State) -> dict[str, Tensor]:
        """Return views of a state's buffers."""
        views = split_vector(state.buffers, self._float_shapes) | split_vector(state.integers, self._integer_shapes)
        return {name: views[name] for name in self.buffer_shapes}

    def split_state(self, state: State) -> dict[str, Tensor]:
        """Return views of a state's parameters and buffers."""
        return split_vector(state.parameters, self.layers) | self.split_buffers(state)

    def view_layer(self, parameters: Tensor, name: str) -> Tensor:
        """Return a flat view of one array in a state's parameters."""
        return parameters[self._slices[name]]

    def round_layer(self, parameters: Tensor, name: str) -> Tensor:
        """Return the flat array that `read` would return after loading these parameters."""
        return self.view_layer(parameters, name).to(self.dtypes[name]).to(parameters.dtype)

    def round_buffers(self, state: State) -> tuple[Tensor, Tensor]:
        """Return the buffers and the integers that `read` would return after loading this state."""
        buffers = _round_arrays(state.buffers, self._float_shapes, self._buffer_dtypes)
        return buffers, _round_arrays(state.integers, self._integer_shapes, self._buffer_dtypes)

    def mark_changed_layers(self, start: Tensor, models: Sequence[Tensor]) -> NDArray[np.bool_]:
        """Return whether each model's parameters differ from a loaded `start`, (models, layers).

        Training changes nearly every number, so the first one of a layer usually decides.
        """
        bounds = np.array(self._bounds)
        is_filled = bounds[:-1] < bounds[1:]
        firsts = torch.from_numpy(bounds[:-1][is_filled])
        loaded = _round_numbers(start[firsts], list(compress(self.dtypes.values(), is_filled)), 1)
        is_changed = np.zeros((len(models), len(self.layers)), bool)
        for row, model in zip(is_changed, models, strict=True):
            row[is_filled] = (model[firsts] != loaded).numpy()
        names = list(self.layers)
        for layer in np.flatnonzero(~is_changed.all(0)):
            loaded = self.round_layer(start, names[layer])
            for index in np.flatnonzero(~is_changed[:, layer]).tolist():
                is_changed[index, layer] = not self.view_layer(models[index], names[layer]).equal(loaded)
        return is_changed

    def name_arrays(self, state: State) -> dict[str, Tensor]:
        """Return a state as the part of a state dict that it holds. The parameters are views."""
        arrays = split_vector(state.parameters, self.layers)
        for name, buffer in self.split_buffers(state).items():
            arrays[name] = buffer.to(_widen_dtype(self._buffer_dtypes[name]))
        return arrays | self._get_named_local()

    def join_arrays(self, arrays: Mapping[str, Tensor]) -> State:
        return State(
            _flatten([arrays[name] for name in self.layers], self._dtype),
            _flatten([arrays[name] for name in self._float_shapes], torch.float64),
            _flatten([arrays[name] for name in self._integer_shapes], torch.int64),
        )

    def _list_integer_places(self) -> list[bool]:
        return [name in self._integer_shapes for name in self.buffer_shapes]

    def _find_equal_buffers(self) -> dict[str, str]:
        """Map each buffer to the first name, by the alphabet, with its values. Statistics are equal only at first."""
        groups: dict[str, list[str]] = {}
        for name, array in self.find_arrays()[1].items():
            if not is_statistic(name):
                groups.setdefault(_hash_values(array), []).append(strip_wrappers(name))
        return {name: group[0] for group in map(sorted, groups.values()) for name in group}

    def _get_named_local(self) -> dict[str, Tensor]:
        if not self._names_local or not self._local_copies:
            return {}
        saved = {*dict(self._module.named_parameters()), *get_saved_buffers(self._module)}
        return {name: array for name, array in self._local_copies.items() if name in saved}

    def _find_local(self) -> dict[str, Tensor]:
        """A tied array is local if one of its names matches."""
        if not self._local:
            return {}
        aliases = _iterate_arrays(self._module, remove_duplicate=False)
        local = {id(array) for name, array in aliases if any(is_match(name, pattern) for pattern in self._local)}
        return {name: array for name, array in _iterate_arrays(self._module) if id(array) in local}

    def _find_shared(self) -> dict[str, Tensor]:
        parameters, buffers = self.find_arrays()
        parameters = {name: array for name, array in parameters.items() if array.requires_grad or name in self.layers}
        changed = _list_shapes(parameters | buffers).items() ^ (self.layers | self.buffer_shapes).items()
        if changed:
            raise ModelError(
                f"{min(changed)[0]} was unfrozen, added, removed or resized during gossip: change it before peers join"
            )
        return parameters | buffers


def check_patterns(module: nn.Module, local: Sequence[str]) -> None:
    select_names("local", [name for name, _ in _iterate_arrays(module, remove_duplicate=False)], local)


def _check_shared(name: str, array: Tensor) -> None:
    """A frozen parameter is only hashed, so it may have any dtype that converts."""
    kind = "parameter" if isinstance(array, nn.Parameter) else "buffer"
    is_sent = kind == "buffer" or array.requires_grad
    if is_sent or nn.parameter.is_lazy(array):
        check_array(kind, name, array)
    if array.is_meta:
        raise ModelError(f"{kind} {name} is on the meta device, and has no values: load them before the peer joins")
    if array.is_quantized or (is_sent and _is_opaque(array)):
        raise ModelError(f"{kind} {name} is {array.dtype}, which peers cannot mix: convert it, or list it in local=")


def _find_orthogonal_arrays(module: nn.Module) -> set[str]:
    names = set()
    for path, part in module.named_modules():
        if isinstance(part, ParametrizationList) and any("Orthogonal" in type(step).__name__ for step in part):
            names.add(f"{path}.original")
    return names


def _is_opaque(array: Tensor) -> bool:
    """Return whether torch can hardly compute with an array."""
    is_float8 = array.is_floating_point() and array.itemsize == 1
    return array.is_meta or array.is_quantized or is_float8


def _needs_int64(name: str, array: Tensor) -> bool:
    return not (array.is_floating_point() or array.dtype == torch.bool or name.endswith("num_batches_tracked"))


def _iterate_arrays(module: nn.Module, remove_duplicate: bool = True) -> Iterable[tuple[str, Tensor]]:
    yield from module.named_parameters(remove_duplicate=remove_duplicate)
    yield from module.named_buffers(remove_duplicate=remove_duplicate)


def _convert_to_bytes(array: Tensor) -> bytes:
    array = array.detach().cpu()
    if array.layout != torch.strided:
        array = array.to_sparse().coalesce()
        return _convert_to_bytes(array.indices()) + _convert_to_bytes(array.values())
    if array.is_floating_point():  # rounded, because a peer may hold it in bfloat16
        array = array.bfloat16().contiguous().view(torch.int16)
    return array.numpy().tobytes()


def compute_hash(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:HASH_DIGITS]


def hash_rounded(array: Tensor) -> str:
    """Return a hash that stays if the array is cast to bfloat16 or float32."""
    return hashlib.sha256(_convert_to_bytes(array)).hexdigest()


def _hash_values(array: Tensor) -> str:
    """Return a hash of all numbers, which does not depend on their dtype or device."""
    return hashlib.sha256(_flatten([array], torch.float64).numpy().data).hexdigest()


def _list_shapes(arrays: Mapping[str, Tensor]) -> dict[str, torch.Size]:
    return {name: array.shape for name, array in arrays.items()}


def _widen_dtype(dtype: torch.dtype) -> torch.dtype:
    if dtype in (torch.uint16, torch.uint32, torch.uint64):  # torch cannot add them
        return torch.int64
    return torch.promote_types(dtype, torch.float32) if dtype.is_floating_point else dtype


def _round_arrays(vector: Tensor, shapes: Mapping[str, torch.Size], dtypes: Mapping[str, torch.dtype]) -> Tensor:
    return _round_numbers(vector, [dtypes[name] for name in shapes], [shape.numel() for shape in shapes.values()])


def _round_numbers(vector: Tensor, dtypes: Sequence[torch.dtype], counts: Sequence[int] | int) -> Tensor:
    """Return a copy of a vector in which so many numbers have passed through each dtype."""
    rounded = vector.clone()
    for dtype in set(dtypes):
        places = torch.from_numpy(np.repeat([other is dtype for other in dtypes], counts))
        rounded[places] = vector[places].to(dtype).to(vector.dtype)
    return rounded


def split_vector(vector: Tensor, shapes: Mapping[str, torch.Size]) -> dict[str, Tensor]:
    parts = vector.split_with_sizes([shape.numel() for shape in shapes.values()])
    pairs = zip(shapes.items(), parts, strict=True)
    return {name: part if len(shape) == 1 else part.view(shape) for (name, shape), part in pairs}


def _flatten(arrays: list[Tensor], dtype: torch.dtype) -> Tensor:
    sizes = [array.numel() for array in arrays]
    vector = torch.empty(sum(sizes), dtype=dtype, device="cpu")
    for array, part in zip(arrays, vector.split_with_sizes(sizes), strict=True):
        part.view(array.shape).copy_(array.cpu())
    return vector
