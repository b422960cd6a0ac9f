"""The state of aggregators between rounds, by node, because the nodes of a round change. And states as files.

A file has the safetensors format. Its header holds the nested mapping as JSON, and a digest of everything. It is
written as a whole or not at all.
"""

import hashlib
import json
import os
import shutil
import warnings
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.common.files import formats
from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import link_or_copy, replace_through, set_mode
from byzflow.common.system import sync_folder
from byzflow.engine.extras import PerRow
from byzflow.errors import ByzflowError, CheckpointError, NewerFormat, NotWritten, format_error
from byzflow.layout import create_on_cpu
from byzflow.upgrade.files import decode_bare_tensors, decode_table

State = Mapping[str, Any]
FORMAT = f"byzflow checkpoint {formats.CHECKPOINT}"
MAX_DEPTH = 32  # mappings within mappings
TENSOR, ARRAY, NODES = "$tensor", "$array", "$nodes"
PLAIN_TYPES = {type(None), bool, int, float, str}
# It joins the parts of a name in a checkpoint without metadata.
SEPARATOR = "\x1f"


class ByNode(dict[Any, Any]):
    """A part of a state that holds one entry for each node."""


def state_to_extras(state: State, nodes: Sequence[Hashable]) -> dict[str, Any]:
    """Return the extras of a call whose rows come from these nodes, in their order. A new node gets None."""
    return {
        name: PerRow(value.get(node) for node in nodes) if isinstance(value, ByNode) else value
        for name, value in state.items()
    }


def index_state_by_node(state: State, nodes: Sequence[Hashable], before: State) -> dict[str, Any]:
    """Return the state after a call whose rows came from these nodes. Other nodes keep theirs."""
    return update_state(state, nodes, copy_tables(before))


def copy_tables(state: State) -> dict[str, Any]:
    return {name: ByNode(value) if isinstance(value, ByNode) else value for name, value in state.items()}


def pack_tables(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record whose tables by node are dicts, so that a pickle names no private class."""
    by_node = {name: dict(value) for name, value in record.items() if isinstance(value, ByNode)}
    return {"values": {**record, **by_node}, "by node": list(by_node)}


def unpack_tables(packed: Mapping[str, Any]) -> dict[str, Any]:
    record: dict[str, Any] = packed["values"]
    return record | {name: ByNode(record[name]) for name in packed["by node"]}


def update_state(state: State, nodes: Sequence[Hashable], before: State) -> dict[str, Any]:
    """Return the same as `index_state_by_node`, but change the tables of `before` in place."""
    after = dict(state)
    for name, value in state.items():
        if isinstance(value, PerRow):
            after[name] = update_table(before.get(name, {}), dict(zip(nodes, value, strict=True)))
    return after


def update_table(entries: Mapping[Any, Any], latest: Mapping[Any, Any]) -> ByNode:
    """Return the entries with the latest ones at the end. A `ByNode` is changed in place."""
    table = entries if isinstance(entries, ByNode) else ByNode(entries)
    for node, entry in latest.items():
        table.pop(node, None)
        table[node] = entry
    return table


def save_state(path: str | Path, state: State) -> None:
    """Write a state to a file: tensors, arrays, numbers, strings, None, and mappings of them by name or by node.

    The file that was there before is kept beside it, see `get_previous_path`.

    A crash at any moment leaves a whole file under one of the two names. The new file is written under a third name,
    and is on the disk before it is renamed. The old file moves only when the new one is in its place.

    Raises CheckpointError for a value of another type, and NotWritten if the file cannot be written.
    """
    path = Path(path)
    tree, tensors = encode_state(state, copies_arrays=False)
    try:
        write_tensors(path, tensors, {"format": FORMAT, "tree": tree, "sha256": hash_tensors(tensors, tree)}, keep=True)
    except Exception as error:
        fallback = "; the one before it still counts" if os.path.isfile(path) else ""
        raise NotWritten(f"no checkpoint was written to {path}: {error}{fallback}") from None


def encode_state(state: State, copies_arrays: bool = True) -> tuple[str, dict[str, Tensor]]:
    """Return a state as JSON, and the tensors that this text names. Raises CheckpointError as `save_state` does.

    Without `copies_arrays`, these share the memory of the state's NumPy arrays, which may take gigabytes.
    """
    tensors: dict[str, Any] = {}
    tree = json.dumps(_encode_tree(state, tensors, ()))
    addresses: set[int] = set()
    for name, array in tensors.items():
        if isinstance(array, np.ndarray):
            tensor = torch.from_numpy(array).contiguous()
            is_repeated = tensor.data_ptr() in addresses  # safetensors refuses two names for one memory
            addresses.add(tensor.data_ptr())
            tensors[name] = tensor.clone() if copies_arrays or is_repeated else tensor
    return tree, tensors


def decode_state(tree: str, tensors: Mapping[str, Tensor]) -> Any:
    """Return the state from the results of `encode_state`."""
    return _decode_tree(json.loads(tree), tensors)


def write_tensors(path: Path, tensors: dict[str, Tensor], meta: dict[str, str], keep: bool = False) -> None:
    """Write a safetensors file atomically. With `keep`, the file before it stays, see `get_previous_path`."""
    from safetensors.torch import save_file

    with open_scratch_folder(path) as scratch:
        backup = get_previous_path(scratch / path.name)
        with replace_through(scratch / path.name, path) as temporary:
            temporary.touch()
            mode = temporary.stat().st_mode  # as the umask has it; safetensors makes files that only their owner reads
            save_file(tensors, temporary, meta)
            if not keep:  # checkpoints stay private
                set_mode(temporary, mode)
            has_backup = keep and link_or_copy(path, backup)
        if has_backup:
            backup.replace(get_previous_path(path))
    sync_folder(path.parent)


def get_scratch_folder(file: Path) -> Path:
    """Return the folder for all temporary files of a save. safetensors gives its own a random name."""
    return file.with_name(f".{file.name}.saving")


@contextmanager
def open_scratch_folder(file: Path) -> Iterator[Path]:
    """Make that folder, in place of the one of a killed process, and remove it afterwards. Raises OSError."""
    folder = get_scratch_folder(file)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def load_state(path: str | Path) -> dict[str, Any]:
    """Return the mapping that `save_state` wrote.

    If the file is missing or damaged, returns the one before it, with a warning. Raises CheckpointError with the
    reasons if neither can be read.
    """
    path = Path(path)
    try:
        return read_state_file(path)
    except NewerFormat:
        raise
    except CheckpointError as error:
        try:
            state = read_state_file(get_previous_path(path))
        except CheckpointError as second_error:
            detail = f": {second_error}" if get_previous_path(path).exists() else ""
            raise CheckpointError(f"{error}; nor is there one before it{detail}") from None
        warnings.warn(f"{error}; going on from the one before it, {get_previous_path(path).name}", stacklevel=2)
        return state


@create_on_cpu
def read_state_file(path: Path) -> dict[str, Any]:
    """Return the mapping of exactly this file. Raises CheckpointError if it is missing, damaged or of another kind."""
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(path, framework="pt") as file:
            meta = file.metadata() or {}
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"{path} is not a checkpoint: {error}") from None
    if not meta and any(SEPARATOR in name for name in tensors):
        with as_checkpoint_error(path):
            return decode_bare_tensors(tensors, ByNode)
    kind, _, number = str(meta.get("format")).rpartition(" ")
    if kind != FORMAT.rpartition(" ")[0] or not number.isdecimal() or "tree" not in meta:
        raise CheckpointError(f"{path} is not a checkpoint of byzflow: its format is {meta.get('format')!r}")
    formats.check_version(path, int(number), formats.CHECKPOINT)
    if hash_tensors(tensors, meta["tree"]) != meta.get("sha256"):
        raise CheckpointError(f"{path} was changed or is incomplete: its digest does not match its content")
    with as_checkpoint_error(path):
        state = decode_state(meta["tree"], tensors)
        if not isinstance(state, dict):
            raise TypeError(f"expected a mapping, got {type(state).__name__}")
        return state


@contextmanager
def as_checkpoint_error(source: object) -> Iterator[None]:
    """Raise CheckpointError for invalid values in a file. Its digest proves nothing: anybody can compute one."""
    try:
        yield
    except ByzflowError:
        raise
    except (ValueError, TypeError, LookupError, AttributeError, RuntimeError) as error:  # also RecursionError
        problem = f"{source} is not a checkpoint of byzflow ({format_error(error)})"
        raise CheckpointError(f"{problem}: use one that byzflow saved, whole and unchanged") from None


def has_checkpoint(path: str | Path) -> bool:
    """Return whether there is a checkpoint, or one before it."""
    return path_exists(path) or path_exists(get_previous_path(Path(path)))


def get_previous_path(path: Path) -> Path:
    """Return the path of the checkpoint before this one."""
    return path.with_name(f"{path.name}.previous")


def _encode_tree(value: Any, tensors: dict[str, Tensor], keys: tuple[str, ...]) -> Any:
    """Return a value as JSON data, and move its tensors to `tensors`."""
    match value:
        case None | bool() | int() | float() | str():
            return value
        case ByNode():
            _check_mapping((), keys)
            return {NODES: list(value), "column": _encode_column(list(value.values()), tensors, (*keys, "*"))}
        case Mapping():
            _check_mapping(value, keys)
            return {key: _encode_tree(child, tensors, (*keys, key)) for key, child in value.items()}
        case np.generic():
            return value.item()
        case Tensor() | np.ndarray():
            return _encode_array(value, tensors, keys, is_shared=True)
    raise CheckpointError(
        f"{'/'.join(keys)}: a checkpoint holds tensors, arrays, numbers, strings and mappings of them, "
        f"got {type(value).__name__}"
    )


def _encode_column(values: list[Any], tensors: dict[str, Tensor], keys: tuple[str, ...]) -> Any:
    """Return one value of each node as JSON data. The number of tensors does not grow with that of the nodes."""
    types = set(map(type, values))
    if types == {float}:  # their digits would take longer than all else
        return {"floats": _encode_array(np.array(values), tensors, keys)}
    if types <= PLAIN_TYPES:
        return values
    if types == {dict}:
        layouts, places = _number_kinds(map(tuple, values))
        columns = defaultdict(list)
        for record in values:
            for key, child in record.items():
                columns[key].append(child)
        _check_mapping(columns, keys)
        encoded = {key: _encode_column(column, tensors, (*keys, key)) for key, column in columns.items()}
        return {"layouts": layouts, "places": places, "columns": encoded}
    forms, places = _number_kinds((type(x), getattr(x, "dtype", None), getattr(x, "shape", None)) for x in values)
    if len(forms) > 1:
        groups: list[list[Any]] = [[] for _ in forms]
        for place, value in zip(places, values, strict=True):
            groups[place].append(value)
        return {"places": places, "groups": [_encode_column(group, tensors, keys) for group in groups]}
    if types == {Tensor}:
        return {"rows": _encode_array(torch.stack([value.cpu() for value in values]), tensors, keys)}
    if types == {np.ndarray}:
        return {"rows": _encode_array(np.array(values), tensors, keys)}
    return [_encode_tree(value, tensors, keys) for value in values]


def _encode_array(array: Any, tensors: dict[str, Any], keys: tuple[str, ...], is_shared: bool = False) -> Any:
    try:
        tensor = torch.as_tensor(array, device="cpu").detach()
    except TypeError as error:
        raise CheckpointError(f"{'/'.join(keys)}: {error}") from None
    name = str(len(tensors))
    if is_shared and isinstance(array, np.ndarray):
        tensors[name] = array  # `encode_state` decides whether to copy it
    else:
        tensors[name] = tensor.clone(memory_format=torch.contiguous_format) if is_shared else tensor.contiguous()
    return {TENSOR if isinstance(array, Tensor) else ARRAY: name}


def _check_mapping(names: Iterable[Any], keys: tuple[str, ...]) -> None:
    if len(keys) > MAX_DEPTH:
        raise CheckpointError(f"{'/'.join(keys[:4])}...: mappings within mappings, at most {MAX_DEPTH} deep")
    if invalid := [name for name in names if not isinstance(name, str) or name in (TENSOR, ARRAY, NODES)]:
        raise CheckpointError(f"{'/'.join(keys) or 'the state'}: a key must be a str, got {invalid[0]!r}")


def _number_kinds(kinds: Iterable[Any]) -> tuple[list[Hashable], list[int]]:
    """Return the distinct kinds, and the place of each given one among them."""
    distinct: dict[Hashable, int] = {}
    places = [distinct.setdefault(kind, len(distinct)) for kind in kinds]
    return list(distinct), places


def _decode_tree(value: Any, tensors: Mapping[str, Tensor]) -> Any:
    match value:
        case {"$tensor": str(name)}:
            return tensors[name]
        case {"$array": str(name)}:
            return tensors[name].numpy()
        case {"$nodes": [*nodes], "column": column}:
            return ByNode(zip(nodes, _decode_column(column, tensors), strict=True))
        case {"$nodes": _}:
            return ByNode(decode_table(value, lambda child: _decode_tree(child, tensors)))
        case dict():
            return {key: _decode_tree(child, tensors) for key, child in value.items()}
    return value


def _decode_column(column: Any, tensors: Mapping[str, Tensor]) -> Iterator[Any]:
    """Yield the values one by one, since an empty tensor may claim any number of rows."""
    match column:
        case {"floats": floats}:
            yield from map(float, _decode_tree(floats, tensors))
        case {"rows": rows}:
            array = _decode_tree(rows, tensors)
            for row in range(len(array)):
                yield array[row, ...].copy() if isinstance(array, np.ndarray) else array[row].clone()
        case {"places": places, "groups": groups}:
            sources = [_decode_column(group, tensors) for group in groups]
            for place in places:
                yield next(sources[place])
        case {"layouts": layouts, "places": places, "columns": columns}:
            by_key = {key: _decode_column(child, tensors) for key, child in columns.items()}
            for place in places:
                yield {key: next(by_key[key]) for key in layouts[place]}
        case _:
            yield from (_decode_tree(value, tensors) for value in column)


def hash_tensors(arrays: Mapping[str, Tensor], text: str = "") -> str:
    """Return the SHA-256 of a text and of the name, dtype, shape and bytes of every array, as 64 hex digits."""
    total = hashlib.sha256(text.encode())
    for name in sorted(arrays):
        array = arrays[name].detach().cpu()
        total.update(f"{name}\0{array.dtype}\0{tuple(array.shape)}\0".encode())
        total.update(view_as_bytes(array).numpy().data)
    return total.hexdigest()
