"""Reads the states of gossip clients of earlier releases."""

import torch

from byzflow.aggregation.state import ByNode, encode_state
from byzflow.common.arrays.array_bytes import array_to_bytes
from byzflow.upgrade.states import State


def upgrade_gossip_record(record: State) -> State:
    """Return the record in the state of a gossip client. In 0.5, it had only the evidence, by node."""
    if "tree" in record:
        return record
    evidence = ByNode({int(node): torch.tensor(entry, device="cpu") for node, entry in record.items()})
    tree, tensors = encode_state({"sender_evidence": evidence})
    return {"tree": tree} | {name: array_to_bytes(tensor) for name, tensor in tensors.items()}
