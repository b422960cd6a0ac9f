"""byzflow-app: the node ids of a simulation, which change with each run."""

import time

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from byzflow.errors import SpecError

TIMEOUT_S = 300


def list_partitions(config: dict, key: str) -> list[str]:
    return str(config[key]).replace(",", " ").split()


def find_nodes(grid: Grid, config: dict, key: str) -> list[int]:
    """Return the ids for a setting such as "8, 9". A client can claim any partition, so deploy with registered ids."""
    wanted = list_partitions(config, key)
    nodes: dict[str, int] = {}
    asked: set[int] = set()
    deadline = time.monotonic() + TIMEOUT_S
    while missing := set(wanted) - nodes.keys():
        if time.monotonic() > deadline:
            raise SpecError(f"{key}: no node reported partition {min(missing)} within {TIMEOUT_S} s: start it")
        new = set(grid.get_node_ids()) - asked
        asked |= new
        if not new:  # the nodes register while the server starts
            time.sleep(0.5)
            continue
        for reply in grid.send_and_receive([Message(RecordDict(), node, "query") for node in new], timeout=TIMEOUT_S):
            if reply.has_error():
                raise SpecError(f"{key}: a node cannot report its partition: {reply.error.reason}")
            partition, count = (reply.content["metrics"][name] for name in ("partition-id", "num-partitions"))
            if not all(word.isdecimal() and int(word) < count for word in wanted):
                raise SpecError(f'{key} must list partitions from 0 to {count - 1}, as in "0, 1", got {config[key]!r}')
            if nodes.setdefault(str(partition), reply.metadata.src_node_id) != reply.metadata.src_node_id:
                raise SpecError(f"{key}: two nodes claim partition {partition}: give each its own partition-id")
    return [nodes[partition] for partition in wanted]
