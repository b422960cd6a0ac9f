"""byzflow: training that stays right when some participants are malicious, broken or slow.

    api            aggregate, attack
    errors         all errors of byzflow
    hookspecs      the hooks of plugins
    registry       loads plugins and finds operators by name
    spec           parses "arc | nnm | trimmed_mean(f=2)"
    parameters     declares and checks the parameters of operators
    operators      the kinds of operators, and Chain
    ranks          building blocks of coordinate-wise rules
    rows, layout   the n vectors on any device, and the form of one of them
    records        state dicts with counters, Flower's records, lists of arrays
    gram           computations on the n x n matrix of inner products
    memory         the state of aggregators between rounds
    participation  decides which participants count in a round, and which f holds
    declared_sizes weighs sites by the sizes that the server's owner declares
    bounds         proven bounds of one operator
    robustness     proven bounds of a whole chain: theory
    worst_case     searches for rows on which an aggregator does badly
    ledger         records of aggregations, which anybody can compute again
    catalogue      the installed operators as plain data
    testing        the contract for every plugin
    system         the differences between operating systems
    lazy           public names that are imported at their first use
    engine/        the two passes over the rows, and the report
    learning/      models, data and training steps
    topology/      graphs, mixing weights, and the faults that a graph tolerates
    transport/     links between processes: frames, TLS, keys, quotas
    actors/        workers on threads, processes, GPUs and other machines, and a pool of them
    graph/         computation graphs and their schedulers
    federation/    nodes that train together, with or without a server
    experiments/   small studies that anybody can repeat
    config/        runs from files
    cli/           one file for each command

Rows may be one (n, d) tensor or array, or a list of n tensors, arrays or mappings from names to arrays. Any float dtype
and any device will do. Results keep kind, dtype and device, and rows are never modified.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

__version__ = "0.3.0.dev0"

if TYPE_CHECKING:
    from byzflow.aggregation.kappa_search import kappa_search as kappa_search
    from byzflow.aggregation.theory import theory as theory
    from byzflow.api import aggregate as aggregate
    from byzflow.api import attack as attack
    from byzflow.engine.result import Aggregation as Aggregation
    from byzflow.errors import ByzflowError as ByzflowError
    from byzflow.federation.federation import Federation as Federation
    from byzflow.federation.nodes import AttackNode as AttackNode
    from byzflow.federation.nodes import LearnerNode as LearnerNode
    from byzflow.hookspecs import hookimpl as hookimpl
    from byzflow.operators import Attack as Attack
    from byzflow.operators import Chain as Chain
    from byzflow.operators import CoordinateWise as CoordinateWise
    from byzflow.operators import Mixing as Mixing
    from byzflow.operators import Operator as Operator
    from byzflow.operators import PreAggregator as PreAggregator
    from byzflow.operators import RowsOperator as RowsOperator
    from byzflow.registry.plugins import installed as installed
    from byzflow.registry.spec import parse as parse
    from byzflow.rows import Streamed as Streamed

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "api": "aggregate attack",
        "engine.result": "Aggregation",
        "errors": "ByzflowError",
        "federation": "AttackNode Federation LearnerNode",
        "hookspecs": "hookimpl",
        "operators": "Attack Chain CoordinateWise Mixing Operator PreAggregator RowsOperator",
        "registry.plugins": "installed",
        "aggregation.theory": "theory",
        "rows": "Streamed",
        "registry.spec": "parse",
        "aggregation.kappa_search": "kappa_search",
    },
)
