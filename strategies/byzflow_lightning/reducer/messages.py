"""Messages of any length between ranks. Decoding never runs code, and no rank can make the others allocate at will."""

from functools import cache
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from byzflow_lightning.reducer.gathers import gather_on_host, transpose_on_host

FIRST_TRANSFER_BYTES = 1 << 10  # usually enough
MIN_LIMIT_BYTES = 1 << 20  # any rank may send this much
MAX_SIZE_RATIO = 100
LENGTH_BYTES = 8
DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if isinstance(dtype, torch.dtype)}
_make_decoder: Any = cache(msgspec.msgpack.Decoder)  # one for each schema


def exchange_messages(message: Any, schema: Any, f: int, group: dist.ProcessGroup, device: torch.device) -> list[Any]:
    """Return each rank's message, or None if it is too long or not of the type `schema`. Every rank must call this."""
    return exchange_with_rows(message, schema, f, group, device, [])[0]


def exchange_with_rows(
    message: Any, schema: Any, f: int, group: dist.ProcessGroup, device: torch.device, tables: list[Tensor]
) -> tuple[list[Any], list[Tensor]]:
    """Do the same as `exchange_messages`, and in the same call what `transpose_on_host` does for each table."""
    payload = msgspec.msgpack.encode(message)
    data = len(payload).to_bytes(LENGTH_BYTES, "little") + payload
    start = _pad_bytes(data, FIRST_TRANSFER_BYTES)
    if tables:
        starts, *tables = transpose_tables([start.expand(group.size(), -1), *tables], group, device)
    else:
        starts = gather_on_host(start, group, device)
    received = [row.tobytes() for row in starts.numpy()]
    sizes = [LENGTH_BYTES + int.from_bytes(row[:LENGTH_BYTES], "little") for row in received]
    limit = max(MIN_LIMIT_BYTES, MAX_SIZE_RATIO * sorted(sizes)[max(0, len(sizes) - 1 - f)])
    sizes = [size if size <= limit else 0 for size in sizes]
    if max(sizes) > FIRST_TRANSFER_BYTES:
        received = [row.tobytes() for row in gather_on_host(_pad_bytes(data, max(sizes)), group, device).numpy()]
    return [_decode_or_none(row[LENGTH_BYTES:size], schema) for row, size in zip(received, sizes, strict=True)], tables


def transpose_tables(tables: list[Tensor], group: dist.ProcessGroup, device: torch.device) -> list[Tensor]:
    received = transpose_on_host(torch.cat(tables, 1), group, device)
    return list(received.split_with_sizes([table.shape[1] for table in tables], 1))


def _pad_bytes(data: bytes, size: int) -> Tensor:
    return torch.frombuffer(bytearray(data[:size].ljust(size, b"\0")), dtype=torch.uint8)


def _decode_or_none(data: bytes, schema: Any) -> Any:
    try:
        return _make_decoder(schema).decode(data)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        return None
