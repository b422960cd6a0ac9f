"""Gossip relayed by the server: each node has its own model and mixes it with its neighbours' models.

Flower's nodes can only talk to the SuperLink. So a ServerApp sends each model to the neighbours that the graph gives.
It averages nothing and judges no model, but it still sees all of them.
"""

import time
from collections.abc import Mapping, Sequence
from logging import INFO, WARNING, getLogger

import networkx as nx
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from byzflow.aggregation.arrays.model_arrays import BATCH_NORM
from byzflow.errors import ByzflowError, SpecError
from byzflow.peers.lone_heads import HEAD_ROUNDS, LoneHeads
from byzflow.topology.bridges import find_bridges
from byzflow.topology.topology import Topology, topology
from byzflow.verdicts.rounds import ERROR_PREFIX, NO_REPLY, Round
from byzflow.verdicts.verdict import Verdict, judge_rounds, needs_attention
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.audit.round_audit import Rejection
from byzflow_flower.gossip.client import (
    BRIDGES,
    CONFIG,
    IS_PROTECTED,
    MIN_NEIGHBOURS,
    NEEDS_START,
    NEIGHBOURS,
    NODES,
    OWN,
    PEER,
    START,
    has_flag,
    parse_mix_report,
    parse_suspects,
    validate_peer_models,
)
from byzflow_flower.gossip.round_audit import (
    GossipRound,
    compute_consensus,
    describe_changes,
    evaluate_models,
    judge_gossip_round,
    list_states,
)
from byzflow_flower.robust.log_filter import install_log_filters
from byzflow_flower.robust.replies.validation import BadReply, get_only_record
from byzflow_flower.robust.stored.checkpoint import Evaluate
from byzflow_flower.robust.waits.exchange import send_and_receive
from byzflow_flower.robust.waits.waiting import POLL_SECONDS, choose_patience

log = getLogger("flwr").log  # Flower's own logger
# The headers of .npy files may differ in length.
SIZE_SLACK_BYTES = 4096
MIX = "query.mix"  # not train.*, so that mods for training ignore it
Answers = dict[int, tuple[ArrayRecord, Message]]  # by node: its model, and the reply with it


class _DefaultPatience(int):
    """The seconds of `patience` if the caller gives none. The kind of grid then decides."""


_DEFAULT_PATIENCE = _DefaultPatience(60)


class GossipStrategy:
    """Gossip learning relayed by a Flower server: each node trains locally, then mixes with its neighbours.

        GossipStrategy("k_regular:4", nodes=8).start(grid, initial_arrays, num_rounds=10)

    A round has two exchanges. First, `train` sends each node its own model, as other strategies do. Then `query.mix`
    sends it the trained model and those of its neighbours, as `peer/<node id>`. The app answers this message after
    `byzflow_flower.gossip_client(app, "auto", f=1)`, which sets each node's aggregator and f. This class is not a
    `Strategy`, because there is no global model, but `start` has the same arguments and result.

    The server does not judge models for the nodes. It relays replies with one ArrayRecord that is no larger than the
    initial model, and reports all others. If a node fails, leaves, is silent or sends an unreadable model, it continues
    from its last good model. Its neighbours mix without it. So a round is bounded: 2 n messages, each of at most
    1 + degree models, and two timeouts. A client with "auto" also gets its model from before the training.

    A node keeps its place in the graph by its node id. A SuperNode that restarts keeps its id only with a registered
    key. Under a new id it is not used, and a warning says so.

    Parameters
    ----------
    graph : "ring", "k_regular:K", "complete" or another name, an undirected and connected networkx graph, or a
        `Topology`.
    nodes : number of nodes, for a graph given by name.
    patience : seconds to wait until enough nodes are connected. By default, the server waits for each next node as
        `Robust` does: an hour in a deployment, and a minute in a simulation.
    buffer_names : shell patterns of floating-point arrays that are buffers, as for `Robust`.

    Attributes
    ----------
    graph : the `Topology`, on places 0 to n - 1. Place i is the i-th smallest node id.
    models : each node's latest good model, by node id. It is finite, with the keys, shapes and dtypes of the initial
        model.
    audit : a `GossipRound` for each round.

    Raises
    ------
    SpecError : the graph is not valid, is directed, changes, is not connected, or joins a node to itself.

    >>> import numpy as np
    >>> from byzflow_flower import GossipStrategy, LocalGrid, gossip_client
    >>> from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> app = ClientApp()
    >>> @app.train()
    ... def add_one(message, context):
    ...     arrays = ArrayRecord([array + 1 for array in message.content["arrays"].to_numpy_ndarrays()])
    ...     metrics = MetricRecord({"num-examples": 10})
    ...     return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)
    >>> gossip_client(app, "median", f=1)
    >>> grid = LocalGrid(dict.fromkeys([1, 2, 3, 4], app))
    >>> result = GossipStrategy("complete", nodes=4).start(grid, ArrayRecord([np.zeros(2)]), num_rounds=1)
    >>> result.arrays.to_numpy_ndarrays()
    [array([1., 1.])]
    """

    _rounds: tuple[Round, ...] = ()  # of the latest start

    def __init__(
        self,
        graph: str | nx.Graph | Topology,
        nodes: int | None = None,
        *,
        patience: float = _DEFAULT_PATIENCE,
        buffer_names: Sequence[str] = BATCH_NORM,
    ) -> None:
        install_log_filters()
        if isinstance(graph, str) and nodes is None:
            raise SpecError(f"nodes is missing: write GossipStrategy({graph!r}, nodes=...)")
        if not isinstance(graph, str) and nodes not in (None, len(graph)):
            raise SpecError(f"nodes={nodes}, but the graph has {len(graph)}")
        if isinstance(graph, nx.Graph) and (
            graph.is_directed() or len(graph) < 2 or any(set(graph[node]) <= {node} for node in graph)
        ):
            raise SpecError("a gossip graph is undirected, and each of its nodes has a neighbour")
        parsed = topology(graph, nodes)
        if not isinstance(parsed, Topology) or parsed.directed:
            raise SpecError(f"a gossip graph that the server relays is undirected and does not change, got {graph!r}")
        self.graph = parsed.renamed(range(len(parsed)))
        self.patience = patience
        self.buffer_names = tuple(buffer_names)
        self.models: dict[int, ArrayRecord] = {}
        self.audit: list[GossipRound] = []

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_fn: Evaluate | None = None,
    ) -> Result:
        """Run the rounds, as `start` of a Flower strategy does.

        `evaluate_fn` is called with each node's model, so n times per round. A metric is the mean over the models,
        which one node can spoil, and "robust-NAME" is their median.
        The result's arrays are the coordinate-wise median of all models. The log ends with the verdict.

        Raises ByzflowError if too few nodes connect, or if no node can train or mix in the first round.
        """
        initial = SentModel.from_record(initial_arrays, self.buffer_names, infinite=None)
        neighbours = self._map_neighbours(self._wait_for_nodes(grid))
        bridges = find_bridges(self.graph.renamed(list(neighbours)))
        self.models = dict.fromkeys(neighbours, initial_arrays)
        self._rounds = ()
        result = Result(arrays=initial_arrays)
        asking: set[int] = set()  # the nodes that need their model from before the training
        graph_facts = {NODES: len(neighbours), MIN_NEIGHBOURS: min(map(len, neighbours.values()))}
        known = set(grid.get_node_ids())
        heads = LoneHeads()
        for server_round in range(1, num_rounds + 1):
            log(INFO, "[ROUND %s/%s]", server_round, num_rounds)
            config = ConfigRecord({**(train_config or {}), "server-round": server_round})
            messages = [
                Message(RecordDict({OWN: model, CONFIG: config}), node, MessageType.TRAIN)
                for node, model in self.models.items()
            ]
            trained, rejected = self._exchange_models(grid, messages, timeout, initial)
            self._raise_if_all_failed(trained, rejected, "no node trained")
            if len(trained) < len(self.models):
                known = self._warn_of_new_ids(grid, known)
            starts = {node: self.models[node] for node in asking}
            messages = [_build_mix_message(node, neighbours[node], trained, starts.get(node)) for node in trained]
            for node, message in zip(trained, messages, strict=True):
                message.content.config_records[CONFIG].update(graph_facts)
                if node in bridges:
                    message.content.config_records[CONFIG][BRIDGES] = sorted(map(str, bridges[node]))
            mixed, unmixed = self._exchange_models(grid, messages, timeout, initial)
            self._raise_if_all_failed(mixed, unmixed, "no node could mix its neighbours' models")
            asking.update(node for node, (_, reply) in mixed.items() if has_flag(reply, NEEDS_START))
            if server_round <= HEAD_ROUNDS:
                self._check_heads(heads, initial, trained, mixed)

            valid, malformed = validate_peer_models(initial, _extract_models(mixed))
            fallback, _ = validate_peer_models(
                initial, {n: model for n, model in _extract_models(trained).items() if n not in valid}
            )
            self.models |= {node: trained[node][0] for node in fallback} | {node: mixed[node][0] for node in valid}
            result.arrays, distance = compute_consensus(
                initial, list(validate_peer_models(initial, self.models)[0].values())
            )

            reports = {node: parse_mix_report(reply, neighbours[node]) for node, (_, reply) in mixed.items()}
            dropped = {node: dropped for node, (dropped, _) in reports.items() if dropped}
            reasons = {node: reason for node, (_, reason) in reports.items() if reason}
            self.audit.append(GossipRound(server_round, (*rejected, *unmixed, *malformed), dropped, reasons, distance))
            accused = {node: parse_suspects(mixed[node][1], dropped.get(node, ())) for node in mixed}
            self._record_round(judge_gossip_round(self.audit[-1], neighbours, accused))
            flags = {f"gossip-rejected/{entry.node_id}": 1 for entry in self.audit[-1].rejected}
            result.train_metrics_clientapp[server_round] = MetricRecord({"consensus-distance": distance, **flags})
            if evaluate_fn is None:
                continue
            if metrics := evaluate_models(evaluate_fn, server_round, self.models.values()):
                log(INFO, "\t└──> Evaluation of the nodes' models: %s", metrics)
                result.evaluate_metrics_serverapp[server_round] = metrics
        if verdict := self.__verdict__():
            level = WARNING if needs_attention(verdict) else INFO
            for line in verdict.lines():
                log(level, "%s", line)
        return result

    def __verdict__(self) -> Verdict | None:
        return judge_rounds(self._rounds) if self._rounds else None

    def _check_heads(self, heads: LoneHeads, initial: SentModel, trained: Answers, mixed: Answers) -> None:
        starts, _ = validate_peer_models(initial, self.models)
        models, _ = validate_peer_models(initial, _extract_models(trained))
        for node in models.keys() & starts.keys():
            heads.add_update(node, models[node].update, starts[node].update)
        protected = {node for node, (_, reply) in mixed.items() if has_flag(reply, IS_PROTECTED)}
        remedy = (
            "keep each head in its client's Context, and out of the ArrayRecord. Or give gossip_client f=0, which "
            'protects nothing, or aggregator="screened_gossip(damp_drift=true)" to go on without the heads'
        )
        heads.end_round(protected, len(self.models), remedy)

    def _record_round(self, round: Round) -> None:
        """Keep the latest round for the verdict, and log its distance and its changes."""
        before = list_states(self.audit[-2], self._rounds[-1]) if self._rounds else {}
        self._rounds += (round,)
        log(INFO, "gossip: %s", self.audit[-1].lines()[0])
        for line in describe_changes(before, list_states(self.audit[-1], round)):
            log(INFO, "\t> %s", line)

    def _wait_for_nodes(self, grid: Grid) -> list[int]:
        is_default = isinstance(self.patience, _DefaultPatience)
        seconds = self.patience
        if is_default:
            usual = choose_patience(grid)
            seconds = max(usual, seconds) if usual else 0  # with 0, no further node can come
        most, since = -1, time.monotonic()
        while len(nodes := sorted(set(grid.get_node_ids()))) < len(self.graph):
            if len(nodes) > most:
                most = len(nodes)
                since = time.monotonic() if is_default else since
                log(INFO, "gossip: %d of %d nodes are connected: waiting up to %g s", most, len(self.graph), seconds)
            if time.monotonic() - since >= seconds:
                raise ByzflowError(
                    f"the graph has {len(self.graph)} nodes, but {len(nodes)} are connected after "
                    f"{seconds:g} s; start more, raise patience, or make the graph smaller"
                )
            time.sleep(min(POLL_SECONDS, seconds / 10))
        return nodes[: len(self.graph)]

    def _warn_of_new_ids(self, grid: Grid, known: set[int]) -> set[int]:
        """Warn if new nodes have connected while nodes of the graph are away. Return the ids that were seen so far."""
        connected = set(grid.get_node_ids())
        away = self.models.keys() - connected
        if not away:
            return known
        if new := connected - known:
            message = (
                "gossip: node %d is away, and the new node %d has no place in the graph: a SuperNode keeps its id and "
                "its place over a restart only with a key from `flwr supernode register`"
            )
            log(WARNING, message, min(away), min(new))
        return known | connected

    def _map_neighbours(self, nodes: Sequence[int]) -> dict[int, list[int]]:
        graph = self.graph.renamed(nodes)
        return {node: [int(other) for other in graph.neighbours(node)] for node in nodes}

    def _exchange_models(
        self, grid: Grid, messages: Sequence[Message], timeout: float, initial: SentModel
    ) -> tuple[Answers, list[Rejection]]:
        """Send messages, and return each node's model with its reply, and the nodes whose replies cannot be relayed."""
        replies = send_and_receive(grid, messages, timeout)
        asked = {message.metadata.message_id: message.metadata.dst_node_id for message in messages}
        unanswered = set(asked.values())
        answers: Answers = {}
        rejected: list[Rejection] = []
        bound = _count_bytes(initial.record)
        for reply in replies:
            node = reply.metadata.src_node_id
            if reply.has_error():  # a grid may report a lost reply in its own name
                node = asked.get(reply.metadata.reply_to_message_id, node)
            if node not in unanswered:
                rejected.append(Rejection(node, "it was not asked, or has answered already", malformed=False))
                continue
            unanswered.remove(node)
            if reply.has_error():
                reason = f"{ERROR_PREFIX}{reply.error.code}: {reply.error.reason}"
                rejected.append(Rejection(node, reason, malformed=False))
                continue
            try:
                record = get_only_record(reply, ArrayRecord)[1]
            except BadReply as error:
                rejected.append(Rejection(node, str(error)))
                continue
            if (size := _count_bytes(record)) > bound + SIZE_SLACK_BYTES:
                rejected.append(Rejection(node, f"its model has {size} bytes, {bound} were sent"))
                continue
            answers[node] = record, reply
        return answers, rejected + [Rejection(node, NO_REPLY, malformed=False) for node in sorted(unanswered)]

    def _raise_if_all_failed(self, answers: Mapping[int, object], rejected: Sequence[Rejection], problem: str) -> None:
        """Raise ByzflowError if no node answers in the first round, since the app is at fault. Later, log a warning."""
        if answers or not rejected:  # nobody was asked to mix if nobody trained
            return
        first = f"node {rejected[0].node_id}: {rejected[0].reason}"
        if not self.audit:
            raise ByzflowError(f"{problem}; {first}")
        log(WARNING, "gossip: %s; %s", problem, first)


def _count_bytes(record: ArrayRecord) -> int:
    return sum(len(name.encode()) + len(array.data) for name, array in record.items())


def _extract_models(answers: Answers) -> dict[int, ArrayRecord]:
    return {node: model for node, (model, _) in answers.items()}


def _build_mix_message(node: int, neighbours: Sequence[int], trained: Answers, start: ArrayRecord | None) -> Message:
    """Return the message for mixing: the node's model, and those of its neighbours that trained in this round."""
    records: dict[str, ArrayRecord | ConfigRecord] = {OWN: trained[node][0]}
    records |= {f"{PEER}{other}": trained[other][0] for other in neighbours if other in trained}
    if start is not None:
        records[START] = start
    records[CONFIG] = ConfigRecord({NEIGHBOURS: len(neighbours)})
    return Message(RecordDict(records), node, MIX)  # type: ignore[arg-type]
