"""The ledgers of a run's nodes, and the aggregators that they can record."""

from collections.abc import Iterable
from pathlib import Path
from urllib.parse import quote

from byzflow.common.files.lookup import path_exists
from byzflow.errors import FederationError
from byzflow.ledger import INPUTS, Entry, Ledger, read_entries
from byzflow.operators import ROUND_START, Operator, takes_round_start
from byzflow.peers.network.messages import NodeId


class Ledgers:
    """The ledgers of these nodes: a file NODE.jsonl for each node, and a folder `inputs` for the arrays.

    Characters that file names may not have are quoted. A file is opened when its ledger is first asked for.
    """

    def __init__(self, folder: str | Path, nodes: Iterable[NodeId]) -> None:
        self.folder, self.nodes = Path(folder), tuple(nodes)
        self._open: dict[NodeId, Ledger] = {}

    def file(self, node: NodeId) -> Path:
        return self.folder / f"{quote(str(node), safe='')}.jsonl"

    def check_unused(self) -> None:
        """Raise FederationError if there are rounds of an earlier run, because a ledger holds each round once."""
        for file in map(self.file, self.nodes):
            if path_exists(file) and file.stat().st_size:
                raise FederationError(f"{file} holds rounds of an earlier run: resume that one, or use another folder")

    def rewind(self, done: int, max_unsaved: int) -> None:
        """Keep only the first `done` rounds of an earlier run, after which this run continues.

        Raises FederationError if none is done, and the ledgers have more rounds than a kill leaves unsaved.
        """
        for file in filter(path_exists, map(self.file, self.nodes)):
            if not done and any(isinstance(e, Entry) and e.round >= max_unsaved for e in read_entries(file)):
                raise FederationError(f"{file} holds an earlier run, whose checkpoint is missing: use another folder")
        for node in self.nodes:
            if path_exists(self.file(node)):
                self.open_ledger(node).rewind(done)

    def open_ledger(self, node: NodeId) -> Ledger:
        """Return the ledger of a node; the first call opens it."""
        if node not in self._open:
            self._open[node] = Ledger(self.file(node), str(node), self.folder / INPUTS)
        return self._open[node]

    def close(self) -> None:
        for ledger in self._open.values():
            ledger.close()
        self._open.clear()


def check_recordable(operator: Operator) -> None:
    """Raise FederationError for an aggregator whose rounds cannot be computed one by one."""
    if operator.needs_server_loss:
        raise FederationError(
            f"{operator} calls a function of the server, which a ledger cannot store, so its rounds could not be "
            "checked: remove ledger, or use another aggregator"
        )
    if any(stage.needs_matrices and type(stage).remember is not Operator.remember for stage in operator.parts):
        raise FederationError(
            f"{operator} remembers the layers of earlier rounds, so a ledger's rounds could not be checked one by "
            "one: remove ledger, or use an aggregator without a memory"
        )
    remembered = operator.vector_names
    if takes_round_start(operator):
        remembered -= {ROUND_START}
    if remembered:
        raise FederationError(
            f"{operator} remembers {', '.join(sorted(remembered))} from round to round, so a ledger's "
            "rounds could not be checked one by one: remove ledger, or use an aggregator without a memory"
        )
