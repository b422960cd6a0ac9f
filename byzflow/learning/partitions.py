"""Seeded ways to divide a data set among nodes."""

from collections.abc import Callable, Sequence
from heapq import heappop, heappush

import numpy as np
from torch import Tensor

from byzflow.common.label_shares import Indices, check_alpha, dirichlet, draw_parts, draw_shares
from byzflow.common.type_hints import read_signature
from byzflow.errors import DataError, SpecError, suggest_names

OWN = "own"
COLUMN = "column:"
"""Before the name of the column by which data of a file are divided."""


def partition(name: str, labels: Tensor | Indices, nodes: int, *, seed: int = 0, **options: float) -> list[Indices]:
    """Split samples among nodes, given their labels and a method such as "iid" or "dirichlet".

    The names are "iid", "gamma" (option gamma), "label_skew" (share or per_node), "dirichlet" (alpha) and
    "quantity_skew" (alpha). Every node gets at least one sample. "own" gives each node all samples: those that its own
    process has loaded. Raises SpecError for an unknown name, option or range, and DataError for too few samples.
    """
    key = name.replace("-", "_").lower()
    if key not in PARTITIONS:
        raise SpecError(f"unknown partition {name!r}; {suggest_names(name, PARTITIONS)}")
    accepted = _list_options(PARTITIONS[key])
    if unknown := sorted(options.keys() - accepted):
        raise SpecError(f"partition {name}: unknown option {unknown[0]!r}; {suggest_names(unknown[0], accepted)}")
    label_array = np.asarray(labels.cpu() if isinstance(labels, Tensor) else labels, dtype=np.int64)
    if key == OWN:  # also none: a server needs no samples
        return own(label_array, nodes, np.random.default_rng())
    return draw_parts(name, PARTITIONS[key], label_array, nodes, seed, **options)


def iid(labels: Indices, nodes: int, rng: np.random.Generator) -> list[Indices]:
    """Shuffle the samples, and cut them into parts whose sizes differ by at most one."""
    return np.array_split(rng.permutation(len(labels)), nodes)


def gamma(labels: Indices, nodes: int, rng: np.random.Generator, *, gamma: float = 1.0) -> list[Indices]:
    """Distribute a share `gamma` of the samples evenly, and the rest sorted by label.

    All nodes have equally many. At gamma = 1 they are alike; at 0 a node has one label or two.
    Karimireddy et al., 2020, https://arxiv.org/abs/1910.06378
    """
    if not 0 <= gamma <= 1:
        raise SpecError(f"gamma must be >= 0 and <= 1, got {gamma!r}")
    order = rng.permutation(len(labels))[: len(labels) // nodes * nodes]
    even = int(gamma * len(order)) // nodes * nodes
    rest = order[even:]
    rest = rest[np.argsort(labels[rest], kind="stable")]
    return [np.concatenate(pair) for pair in zip(np.split(order[:even], nodes), np.split(rest, nodes), strict=True)]


def label_skew(
    labels: Indices, nodes: int, rng: np.random.Generator, *, share: float | None = None, per_node: int | None = None
) -> list[Indices]:
    """Give each node a `share` (0 to 1) of samples with one label, or only samples of `per_node` labels.

    With `share`, node i prefers label i modulo the number of labels. All nodes get equally many samples, as many as the
    rarest preferred label allows, and the rest is not used. With `per_node`, the samples of a label are divided evenly
    among the nodes that have it. Labels without a node are not used.
    """
    present = np.unique(labels)
    if (share is None) == (per_node is None):
        raise SpecError("label_skew needs share=, 0 to 1, or per_node=, an int >= 1: one of them")
    if per_node is not None:
        if int(per_node) != per_node or not 1 <= per_node <= len(present):
            raise SpecError(f"label_skew: per_node must be an int, 1 to {len(present)} labels, got {per_node!r}")
        return _split_by_label_sets(labels, nodes, rng, rng.permutation(present), int(per_node))
    if share is None or not 0 < share <= 1:
        raise SpecError(f"label_skew: share must be > 0 and <= 1, got {share!r}")
    return _split_by_dominant_label(labels, nodes, rng, present, share)


def quantity_skew(labels: Indices, nodes: int, rng: np.random.Generator, *, alpha: float = 0.5) -> list[Indices]:
    """Mix labels as `iid` does, with sizes drawn from Dirichlet(alpha, ..., alpha), each at least 1."""
    check_alpha("quantity_skew", alpha)
    cuts = np.cumsum(draw_shares(rng, nodes, alpha))[:-1] * (len(labels) - nodes)
    return np.split(rng.permutation(len(labels)), cuts.round().astype(int) + np.arange(1, nodes))


def partition_by_groups(groups: Tensor, nodes: int) -> list[Indices]:
    """Assign whole groups of samples, such as those of one hospital, so that nodes have about equally many samples.

    Raises DataError for fewer groups than nodes.
    """
    group_ids, counts = np.unique(groups.numpy(), return_counts=True)
    if len(group_ids) < nodes:
        raise DataError(f"the data have {len(group_ids)} parts, and {nodes} nodes learn: use at most as many nodes")
    node_of_group, sizes = np.zeros(int(group_ids.max()) + 1, np.int64), [(0, node) for node in range(nodes)]
    for index in np.argsort(-counts, kind="stable"):  # the largest one goes to the node with the fewest samples
        size, node = heappop(sizes)
        node_of_group[group_ids[index]] = node
        heappush(sizes, (size + int(counts[index]), node))
    owners = node_of_group[groups.numpy()]
    return [np.flatnonzero(owners == node) for node in range(nodes)]


def own(labels: Indices, nodes: int, rng: np.random.Generator) -> list[Indices]:
    """Give all samples to each node."""
    return [np.arange(len(labels))] * nodes


PARTITIONS: dict[str, Callable[..., list[Indices]]] = {
    "iid": iid,
    "gamma": gamma,
    "label_skew": label_skew,
    "dirichlet": dirichlet,
    "quantity_skew": quantity_skew,
    OWN: own,
}
"""The ways to partition by name. Their keyword-only arguments are the options."""


def _list_options(scheme: Callable[..., list[Indices]]) -> list[str]:
    return [name for name, arg in read_signature(scheme).parameters.items() if arg.kind is arg.KEYWORD_ONLY]


OPTIONS = dict.fromkeys(name for scheme in PARTITIONS.values() for name in _list_options(scheme))
"""The options of all partitions, in order. Each is a key of `[data]` in a configuration."""


def hold_out(parts: Sequence[Indices], share: float, *, seed: int = 0) -> tuple[list[Indices], list[Indices]]:
    """Hold out a `share` of each node's samples as its own test set, and return the training and test indices.

    A node with two or more samples gets at least one of each. A single sample is used for training.
    """
    if not 0 < share < 1:
        raise SpecError(f"the share held out must be between 0 and 1, got {share!r}")
    train, test = [], []
    for node, part in enumerate(parts):
        shuffled = np.random.default_rng([seed, 2, node]).permutation(part)
        count = min(max(round(share * len(part)), 1), len(part) - 1)
        train.append(np.sort(shuffled[count:]))
        test.append(np.sort(shuffled[:count]))
    return train, test


def _split_by_dominant_label(
    labels: Indices, nodes: int, rng: np.random.Generator, classes: Indices, share: float
) -> list[Indices]:
    members = {label: rng.permutation(np.flatnonzero(labels == label)) for label in classes}
    preferred = classes[np.arange(nodes) % len(classes)]
    supply = min(len(members[label]) // int((preferred == label).sum()) for label in classes if label in preferred)
    size = min(len(labels) // nodes, int(supply / share))
    quota = round(size * share)
    parts = [members[label][i // len(classes) * quota :][:quota] for i, label in enumerate(preferred)]
    rest = rng.permutation(np.setdiff1d(np.arange(len(labels)), np.concatenate(parts)))
    owner = np.full(len(rest), -1)  # -1: no node
    owner[: nodes * (size - quota)] = np.arange(nodes * (size - quota)) % nodes
    owner_label = np.concatenate([preferred, [-1]])  # the label that the owner prefers; the last entry is for no node
    for p in np.flatnonzero(owner_label[owner] == labels[rest]):
        label, node = labels[rest[p]], owner[p]
        if owner_label[node] == label:  # not swapped yet: the node already has its share of this label
            others = np.flatnonzero((labels[rest] != label) & (owner_label[owner] != label))
            mutual = others[owner_label[owner[others]] == labels[rest[others]]]
            for q in (*mutual[:1], *others[:1])[:1]:
                owner[p], owner[q] = owner[q], owner[p]
    return [np.concatenate([part, rest[owner == i]]) for i, part in enumerate(parts)]


def _split_by_label_sets(
    labels: Indices, nodes: int, rng: np.random.Generator, order: Indices, per_node: int
) -> list[Indices]:
    label_sets = [{order[(i * per_node + k) % len(order)] for k in range(per_node)} for i in range(nodes)]
    parts: list[list[int]] = [[] for _ in range(nodes)]
    for label in order:
        holders = [i for i in range(nodes) if label in label_sets[i]]
        chunks = np.array_split(rng.permutation(np.flatnonzero(labels == label)), max(1, len(holders)))
        for i, chunk in zip(holders, chunks, strict=False):
            parts[i].extend(chunk.tolist())
    return [np.array(part, dtype=np.int64) for part in parts]
