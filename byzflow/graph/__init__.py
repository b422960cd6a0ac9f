"""Computation graphs: steps that depend on each other. Each step starts as soon as its inputs are available.

- `operator`: a step, which computes in this process or divides its work over a pool
- `nodes`: graph inputs, nodes, and the graph itself
- `scheduler`: runs a graph, or a single operator
- `builder`: writes a graph as calls
- `session`: runs graphs in the background, and caches their results
- `aggregation`: byzflow's own operators as steps
"""

from typing import Any

from byzflow.actors.mailbox import Mailbox, Message
from byzflow.actors.subtask import SubTask
from byzflow.common.deprecation import find_successor
from byzflow.graph.aggregation import RobustOp
from byzflow.graph.builder import GraphBuilder, LazyNode
from byzflow.graph.nodes import ComputationGraph, GraphInput, GraphNode, MessageSource
from byzflow.graph.operator import CallableOp, OpContext, Operator
from byzflow.graph.scheduler import NodeScheduler, make_single_operator_graph, run_operator
from byzflow.graph.session import ExecutionFuture, ExecutionSession

__all__ = [
    "CallableOp",
    "ComputationGraph",
    "ExecutionFuture",
    "ExecutionSession",
    "GraphBuilder",
    "GraphInput",
    "GraphNode",
    "LazyNode",
    "Mailbox",
    "Message",
    "MessageSource",
    "NodeScheduler",
    "OpContext",
    "Operator",
    "RobustOp",
    "SubTask",
    "make_single_operator_graph",
    "run_operator",
]


def __getattr__(name: str) -> Any:
    return find_successor(__name__, name)
