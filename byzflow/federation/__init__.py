"""Nodes that train together, around a server or over any graph without one.

For users:

    federation                    nodes, a graph and an aggregator, run round by round
    nodes                         honest nodes, Byzantine nodes, and the model of a server
    clusters                      groups that mix in each round, and with each other every few rounds
    supervision                   heartbeats and restarts of workers
    round_report                  the report of a round, and the files for reports

A round:

    programs                      the programs of server, worker and peer
    node_context                  the methods that a program may use
    rounds                        sampled nodes, the round barrier, virtual time
    aggregation                   the aggregator of one node
    adversary                     the attackers, and the vectors that an omniscient one sees

Messages:

    messages                      node ids, and the messages of one round
    network, tcp_network          mailboxes, and delivery within one process and between processes
    protocol                      the contract of all nodes, and the checks of a message

A run:

    members, membership           the nodes as their owner sees them; nodes that join and leave
    lifecycle                     the state that all of these share, and the nodes' programs from start to end
    observer                      metrics and digests after each round
    validation                    checks of the settings
    checkpoint                    files from which a run resumes
    node_process, process_roles   one node of a run whose nodes are processes: server, worker or peer
    deployment, agreement         the settings of such a run, and how its nodes agree on the description of their data
    model_file, model_writer      the file of the trained model, with the last round or the best one
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow.federation.clusters import Clusters as Clusters
    from byzflow.federation.federation import Federation as Federation
    from byzflow.federation.nodes import AttackNode as AttackNode
    from byzflow.federation.nodes import ByzantineNode as ByzantineNode
    from byzflow.federation.nodes import HonestNode as HonestNode
    from byzflow.federation.nodes import LearnerNode as LearnerNode
    from byzflow.federation.nodes import PoisonedNode as PoisonedNode
    from byzflow.federation.round_report import History as History
    from byzflow.federation.round_report import Reports as Reports
    from byzflow.federation.round_report import RoundReport as RoundReport
    from byzflow.federation.rounds.adversary import Adversary as Adversary
    from byzflow.federation.rounds.node_context import NodeContext as NodeContext
    from byzflow.federation.rounds.schedule import Rounds as Rounds
    from byzflow.federation.runtime.checkpoint import Checkpoint as Checkpoint
    from byzflow.federation.runtime.members import VirtualNode as VirtualNode
    from byzflow.federation.runtime.supervision import Supervision as Supervision

__all__, __getattr__, __dir__ = exports(
    __name__,
    {
        "rounds.adversary": "Adversary",
        "runtime.checkpoint": "Checkpoint",
        "clusters": "Clusters",
        "federation": "Federation",
        "runtime.members": "VirtualNode",
        "rounds.node_context": "NodeContext",
        "nodes": "AttackNode ByzantineNode HonestNode LearnerNode PoisonedNode",
        "round_report": "History Reports RoundReport",
        "rounds.schedule": "Rounds",
        "runtime.supervision": "Supervision",
    },
)
