"""Computation graphs: steps that depend on each other. Each step starts as soon as its inputs are available."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow.actors.mailbox import Mailbox as Mailbox
    from byzflow.actors.mailbox import Message as Message
    from byzflow.actors.subtask import SubTask as SubTask
    from byzflow.graph.aggregation import RobustOp as RobustOp
    from byzflow.graph.builder import GraphBuilder as GraphBuilder
    from byzflow.graph.builder import LazyNode as LazyNode
    from byzflow.graph.nodes import ComputationGraph as ComputationGraph
    from byzflow.graph.nodes import GraphInput as GraphInput
    from byzflow.graph.nodes import GraphNode as GraphNode
    from byzflow.graph.nodes import MessageSource as MessageSource
    from byzflow.graph.operator import CallableOp as CallableOp
    from byzflow.graph.operator import OpContext as OpContext
    from byzflow.graph.operator import Operator as Operator
    from byzflow.graph.scheduler import NodeScheduler as NodeScheduler
    from byzflow.graph.scheduler import make_single_operator_graph as make_single_operator_graph
    from byzflow.graph.scheduler import run_operator as run_operator
    from byzflow.graph.session import ExecutionFuture as ExecutionFuture
    from byzflow.graph.session import ExecutionSession as ExecutionSession

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "aggregation": "RobustOp",
        "builder": "GraphBuilder LazyNode",
        "nodes": "ComputationGraph GraphInput GraphNode MessageSource",
        "operator": "CallableOp OpContext Operator SubTask",
        "scheduler": "Mailbox Message NodeScheduler make_single_operator_graph run_operator",
        "session": "ExecutionFuture ExecutionSession",
    },
)
