"""The description of the data on the wire, between a node that trains and one that still waits for it.

Either of them may have dialled. The listener answers the registration, and the link ends after the description:

    the listener has it    description
    the dialler has it     describe, to which the dialler answers with the description
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from byzflow.errors import LinkClosed
from byzflow.peers.network.protocol import Contract, Term
from byzflow.transport.link import Frame
from byzflow.transport.socket_link import SocketLink

DESCRIBE, DESCRIPTION = "describe", "description"
TERM, PENDING = "data.description", "to be agreed"
"""The term of a contract with the digest of the description, and its value before the nodes have agreed."""
MAX_BYTES = 1 << 24


def make_pending_contract(run: str, terms: Mapping[str, Term]) -> Contract:
    """Return the contract of nodes that have no description yet, and therefore no model."""
    return Contract(run, PENDING, MAX_BYTES // 2, torch.uint8, {**terms, TERM: PENDING}, arrays=1)


def find_other_stage(contract: Contract, registration: Frame) -> Any:
    """Return the id of the node that registers, if exactly one of the two nodes has the description; else None."""
    match registration:
        case Frame(kind="register", number=1, body=[str() | int() as node, contract.run, _, dict(terms)]):
            values = (contract.terms.get(TERM), terms.get(TERM))
            if None not in values and values.count(PENDING) == 1 and not isinstance(node, bool):
                return node
    return None


async def send_description(link: SocketLink, description: bytes) -> None:
    """Send the description, and wait until the receiver closes the link. The caller must limit the time.

    The description may be larger than the model that sets the limits of the link.
    """
    link.limits = make_pending_contract("", {}).limits
    await link.send(Frame(DESCRIPTION, 1, pack_bytes(description)))
    await link._close_after_delivery()


def read_description(frame: Frame) -> bytes:
    """Return the description in a frame. Raises LinkClosed for any other frame."""
    if frame.kind != DESCRIPTION or check_bytes(None, frame.body):
        raise LinkClosed("expected the description of the data")
    return unpack_bytes(frame.body)


def check_bytes(contract: Contract | None, value: Any) -> str | None:
    """Return the fault of a value that is not a result of `pack_bytes`; None if it is one."""
    return None if isinstance(value, Tensor) and value.dtype is torch.uint8 and value.ndim == 1 else "no bytes"


def pack_bytes(data: bytes) -> Tensor:
    """Return bytes as an array, because the header of a frame is small."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def unpack_bytes(array: Tensor) -> bytes:
    return array.numpy().tobytes()
