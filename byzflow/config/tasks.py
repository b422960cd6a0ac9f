"""The task of a configuration, and the test data, names and classes of its sites."""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from byzflow.aggregation.rules.trusted_nodes import can_trust
from byzflow.config.config import Config
from byzflow.config.data import Pair
from byzflow.config.node_keys.site_ids import format_site_key, name_sites
from byzflow.config.resolved import Resolved
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import SpecError, sanitize_line
from byzflow.federation.site_metrics import MAX_SITES
from byzflow.learning.datasets import Split
from byzflow.learning.partitions import OWN
from byzflow.learning.steps.metrics import MAX_DETAILED_CLASSES
from byzflow.learning.task import MAX_NAME_LENGTH, Task, compute_balanced_weights, resolve_class_weights
from byzflow.peers.network.messages import NodeId

MIN_HELD_SHARE = 0.9
MIN_CLASS_SHARE = 0.02
MIN_SHARE_RATIO = 2  # a site that has most rows of each class is only large


def make_task(config: Config, split: Split) -> Task:
    """Return the task of these data. Balanced weights are those of all training samples that this process has.

    Raises SpecError for class weights or a score that do not fit the data.
    """
    weights = config.training.class_weights
    if split.target_scale is not None:
        if weights is not None:
            raise SpecError("training.class_weights: a regression has no classes: remove this key")
        task = Task(regression=True, scale=split.target_scale[1])
    else:
        numbered = range(split.classes if weights is not None or split.classes <= MAX_DETAILED_CLASSES else 0)
        names = split.names or tuple(map(str, numbered))
        with prefix_errors("training.class_weights"):
            if isinstance(weights, Mapping):
                task = Task(names, resolve_class_weights(weights, names))
            elif weights is not None:
                task = Task(
                    names, compute_balanced_weights(torch.bincount(split.train_y, minlength=split.classes).tolist())
                )
            else:
                task = Task(names)
    with prefix_errors("metrics.score"):
        return replace(task, score=config.metrics.score)


def has_site_metrics(config: Config, split: Split) -> bool:
    """Return whether the nodes have test data of their own, and report their metrics on them."""
    own_data = config.data.partition == OWN or config.data.own_test is not None or split.test_groups is not None
    return own_data and config.metrics.sites and config.nodes.count <= MAX_SITES


def select_site_test_data(split: Split, train_rows: Any, default_test: Pair) -> Pair:
    """Return the test samples of the groups to which `train_rows` belong; without groups, `default_test`."""
    if split.groups is None or split.test_groups is None:
        return default_test
    rows = torch.isin(split.test_groups, torch.unique(split.groups[train_rows]))
    return split.test_x[rows], split.test_y[rows]


def make_site_names(config: Config, split: Split, parts: Mapping[int, Any]) -> dict[NodeId, str]:
    """Return a different name for each node: that of its address, or those of its groups, or "node-3"."""
    names: dict[NodeId, str] = {}
    for node in range(config.nodes.count):
        name = config.nodes.addresses[node].name if node in config.nodes.addresses else ""
        if not name and node in parts and split.groups is not None and split.group_names:
            groups = torch.unique(split.groups[parts[node]]).tolist()
            name = "+".join(split.group_names[group] for group in groups[:3]) + "+..." * (len(groups) > 3)
        name = sanitize_line(name, MAX_NAME_LENGTH) or f"node-{node}"
        names[node] = f"{name} ({node})" if name in names.values() else name
    return names


def check_default_f(resolved: Resolved, split: Split, parts: Mapping[int, Any]) -> None:
    """Raise SpecError if f sites hold nearly all of a common class, and nobody chose f. `parts` are rows by node."""
    if split.groups is None or split.target_scale is not None or not _has_default_f(resolved):
        return
    config, f = resolved.config, resolved.aggregator.declared
    nodes = np.array([*parts])
    counts = np.array([np.bincount(split.train_y[rows].numpy(), minlength=split.classes) for rows in parts.values()])
    sizes = counts.sum(1)
    names = make_site_names(config, split, parts)
    findings = []
    holders: set[int] = set()
    for label in np.flatnonzero(counts.sum(0) >= MIN_CLASS_SHARE * sizes.sum()):
        rows = counts[:, label]
        untrusted_rows = np.where(np.isin(nodes, [*config.federation.trusted_nodes]), 0, rows)
        largest = np.argsort(-untrusted_rows, kind="stable")[:f]
        is_enough = untrusted_rows[largest].cumsum() >= MIN_HELD_SHARE * rows.sum()
        if not is_enough.any():
            continue
        held = largest[: is_enough.argmax() + 1]
        share_of_others = np.delete(rows, held).sum() / max(1, int(np.delete(sizes, held).sum()))
        if rows[held].sum() < MIN_SHARE_RATIO * share_of_others * sizes[held].sum():
            continue
        sites = [f"{rows[at] / sizes[at]:.0%} of the rows of {names[nodes[at]]}" for at in held]
        name = split.names[label] if split.names else label
        findings.append(f'class "{name}" is {", ".join(sites)}, and {share_of_others:.1%} of the others\' rows')
        holders.update(nodes[held].tolist())
    if not findings:
        return
    trust = "aggregation.f = 0"
    if resolved.star and can_trust(resolved.aggregator):
        given = config.federation.trusted_nodes
        trusted: Any = sorted({*holders, *given})
        if isinstance(given, dict):  # a list would drop their norms
            trusted = {node: given.get(node, np.inf) for node in trusted}
        trust = format_site_key("federation.trusted_nodes", trusted, name_sites(config, split))
    raise SpecError(
        f"aggregation.f: {'; '.join(findings)}. Swapped labels look the same, so the default "
        f"f = {f} may erase such a class: to accept that, set aggregation.f = {f}; or if you have checked these "
        f"labels, set {trust}"
    )


def _has_default_f(resolved: Resolved) -> bool:
    """Return whether a new run without attackers or validation data has an f that its file does not give."""
    section = resolved.config.aggregation
    if section.f is not None or re.search(r"\bf\s*=", section.aggregator or ""):
        return False
    is_new = resolved.description is None
    return is_new and resolved.aggregator.declared > 0 and not resolved.byzantine and not resolved.uses_server_data
