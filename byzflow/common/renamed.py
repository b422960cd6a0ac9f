"""Import paths of earlier releases and their successors. A row stays for good. This file is data alone."""

from __future__ import annotations

MODULES_BY_VERSION: dict[str | None, dict[str, str]] = {
    "0.1.0": {
        "byzflow.actors.hub": "byzflow.transport.hub",
        "byzflow.actors.link": "byzflow.transport.link",
        "byzflow.federation.datasets": "byzflow.learning.datasets",
        "byzflow.federation.learner_node": "byzflow.federation.nodes",
        "byzflow.federation.models": "byzflow.learning.models",
        "byzflow.federation.node_actor": "byzflow_compat.byzpy.actors",
        "byzflow.federation.parameter_server": "byzflow_compat.byzpy.runners",
        "byzflow.federation.partitions": "byzflow.learning.partitions",
        "byzflow.federation.peer_to_peer": "byzflow_compat.byzpy.runners",
        "byzflow.federation.progress": "byzflow_compat.byzpy.runners",
        "byzflow.federation.resources": "byzflow_compat.red.resources",
        "byzflow.federation.schemas": "byzflow.config.schemas",
        "byzflow.federation.sinks": "byzflow.federation.round_report",
        "byzflow.federation.virtual_node": "byzflow.federation.runtime.members",
        "byzflow.gossip": "byzflow.topology",
        "byzflow.gossip.analysis": "byzflow.topology.analysis",
        "byzflow.gossip.topology": "byzflow.topology.topology",
        "byzflow.gossip.weights": "byzflow.topology.mixing_weights",
    },
    "0.2.0": {
        "byzflow.federation.report": "byzflow.federation.round_report",
        "byzflow_flower.audit": "byzflow_flower.audit.round_audit",
        "byzflow_flower.gossip": "byzflow_flower.gossip.strategy",
        "byzflow_lightning.audit": "byzflow_lightning.reducer.step_audit",
        "byzflow_lightning.gossip": "byzflow_lightning.gossip_training",
    },
    "0.3.0": {
        "byzflow.federation.supervision": "byzflow.federation.runtime.supervision",
        "byzflow.participation": "byzflow.aggregation.participation",
        "byzflow.registry": "byzflow.registry.plugins",
        "byzflow_flower.gossip_round": "byzflow_flower.gossip.round_audit",
        "byzflow_flower.reputation": "byzflow_flower.audit.reputation",
        "byzflow_flower.run_config": "byzflow_flower.robust.run_config",
        "byzflow_lightning.quiet": "byzflow_lightning.flower.silent_trainers",
        "byzflow_lightning.step_audit": "byzflow_lightning.reducer.step_audit",
        "byzflow_lightning.strategy": "byzflow_lightning.ddp.strategy",
    },
}
"""Version since which an old path warns -> old module -> new module.

A path of the latest release that moves stands under None. It warns one release later, so a program can serve both.
"""
MODULES = {old: new for modules in MODULES_BY_VERSION.values() for old, new in modules.items()}
NAMES_BY_VERSION: dict[str | None, dict[str, str]] = {
    "0.1.0": {
        "byzflow.config.build.deploy": "byzflow.config.deployment.deploy",
        "byzflow.actors.hub.Hub": "byzflow_compat.previous.make_hub",
        "byzflow.federation.parameter_server.ParameterServer": "byzflow_compat.previous.make_parameter_server",
        "byzflow.federation.peer_to_peer.PeerToPeer": "byzflow_compat.previous.make_peer_to_peer",
        "byzflow.federation.sinks.CsvFile": "byzflow.federation.round_report.RoundFile",
        "byzflow.federation.sinks.JsonLines": "byzflow.federation.round_report.RoundFile",
        "byzflow.federation.sinks.LogMetrics": "byzflow_compat.previous.LogMetrics",
        "byzflow.federation.sinks.Monitor": "byzflow_compat.red.monitor.Monitor",
        "byzflow.graph.MessageAwareNodeScheduler": "byzflow_compat.byzpy.steps.MessageAwareNodeScheduler",
        "byzflow.graph.MessageTriggerOp": "byzflow_compat.byzpy.steps.MessageTriggerOp",
        "byzflow.graph.OperatorExecutor": "byzflow_compat.byzpy.applications.OperatorExecutor",
        "byzflow.graph.ParallelScheduler": "byzflow_compat.byzpy.steps.ParallelScheduler",
        "byzflow.graph.RemoteCallableOp": "byzflow_compat.byzpy.steps.RemoteCallableOp",
        "byzflow.graph.graph_input": "byzflow_compat.byzpy.steps.graph_input",
        "byzflow_flower.plain_errors": "byzflow_compat.previous.plain_errors",
    },
    "0.3.0": {
        "byzflow.bounds.dimension_factor": "byzflow.bounds.compute_dimension_factor",
        "byzflow.bounds.ratio": "byzflow.bounds.compute_min_kappa",
        "byzflow.gram.eigenpairs": "byzflow.gram.compute_eigenpairs",
        "byzflow.gram.first_equal": "byzflow.gram.find_first_equal_rows",
        "byzflow.gram.lowest": "byzflow.gram.argsort_smallest",
        "byzflow.gram.product": "byzflow.gram.matmul",
        "byzflow.gram.take": "byzflow.gram.take_in_order",
        "byzflow.gram.times": "byzflow.gram.matvec",
        "byzflow.participation.aggregator_for": "byzflow.aggregation.participation.resolve_aggregator",
        "byzflow.participation.believed": "byzflow.aggregation.participation.cap_weights",
        "byzflow.participation.f_of_sample": "byzflow.aggregation.participation.compute_sample_f",
        "byzflow.participation.participants_needed": "byzflow.aggregation.participation.count_required_participants",
        "byzflow.participation.smallest_sample": "byzflow.aggregation.participation.find_min_sample_size",
        "byzflow.participation.votes_for_no_change": "byzflow.aggregation.participation.count_neutral_votes",
        "byzflow.ranks.median": "byzflow.ranks.make_median_rule",
        "byzflow.ranks.middle": "byzflow.ranks.compute_median",
        "byzflow.ranks.ranked": "byzflow.ranks.select_ranks",
        "byzflow.ranks.weighted_middle": "byzflow.ranks.compute_weighted_median",
        "byzflow.ranks.weighted_rank_mean": "byzflow.ranks.compute_weighted_trimmed_mean",
        "byzflow.registry.canonical": "byzflow.registry.plugins.normalize_name",
        "byzflow.registry.load": "byzflow.registry.plugins.load_registry",
        "byzflow.topology.analysis.lambda2": "byzflow.topology.analysis.compute_lambda2",
        "byzflow.topology.analysis.mu2": "byzflow.topology.analysis.compute_mu2",
    "byzflow_lightning.strategy.Hook": "byzflow_lightning.ddp.hooks.Hook",
    },
}
"""The same for single names, where the successor of the old module does not have the name."""
NAMES = {old: new for names in NAMES_BY_VERSION.values() for old, new in names.items()}
ADAPTERS = {
    "Federation.resources": "byzflow_compat.red.resources.plan",
    "byzflow node --config": "byzflow_compat.byzpy.ps_node.command",
}
"""Old attribute or command -> the code outside the core that serves it."""
